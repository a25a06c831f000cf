//! The result of reading a fact from Ceph, the kernel or a file: its value, or why it is unknown. A
//! read error is never treated as "no". Also formats errnos for messages.

use crate::base::errno::{self, ENOTSUPP};
use serde::{Deserialize, Serialize};
use std::error::Error;
use std::path::Path;
use std::{fmt, io};

/// A positive errno.
pub type Errno = i32;

/// The result of reading one fact.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Reading_of_{T}"))]
#[serde(rename_all = "snake_case")]
pub enum Reading<T> {
    /// The read succeeded.
    Known(T),
    /// The read failed. No conclusion and no change may rest on it.
    Unknown(Failure),
}

/// Where something failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// In what was queried: the cluster, the kernel, or one of PVE's files.
    #[default]
    Outside,
    /// In this tool: a limit, an option, a client that could not be set up. It says nothing about
    /// the cluster or the guest.
    Own,
    /// A Ceph library is missing here, or too old.
    Library,
    /// The ceph.conf that PVE too would use is missing or may not be read.
    Conf,
    /// Ceph's libraries on this node do not read the keyring that PVE too would use.
    Keyring,
    /// Unknown: this tool's deadline passed before any of Ceph's timeouts did. This node may be
    /// slow.
    Late,
}

impl Origin {
    fn is_outside(&self) -> bool {
        *self == Self::Outside
    }
}

/// Why a fact is not known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Failure {
    /// Where it failed.
    #[serde(default, skip_serializing_if = "Origin::is_outside")]
    pub origin: Origin,
    /// What was tried, and on what: `open vm-516-disk-0`. It follows "cannot".
    pub what: String,
    /// The positive errno, if there was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub errno: Option<i32>,
    /// The error message.
    pub message: String,
}

impl<T> Reading<T> {
    pub fn known(&self) -> Option<&T> {
        self.get().ok()
    }

    /// Converts to a `Result`, for use with `?`.
    pub fn get(&self) -> Result<&T, &Failure> {
        match self {
            Self::Known(value) => Ok(value),
            Self::Unknown(failure) => Err(failure),
        }
    }

    pub fn take(self) -> Result<T, Failure> {
        match self {
            Self::Known(value) => Ok(value),
            Self::Unknown(failure) => Err(failure),
        }
    }

    /// Transforms a known value and keeps a failure.
    pub fn map<U>(&self, make: impl FnOnce(&T) -> U) -> Reading<U> {
        self.get().map(make).map_err(Failure::clone).into()
    }

    pub fn failure(&self) -> Option<&Failure> {
        self.get().err()
    }
}

impl<T> From<Result<T, Failure>> for Reading<T> {
    fn from(result: Result<T, Failure>) -> Self {
        result.map_or_else(Self::Unknown, Self::Known)
    }
}

/// Formats an errno of either sign with its number, name and text, so that it can be searched for:
/// `error 108 (ESHUTDOWN, Cannot send after transport endpoint shutdown)`.
pub fn errno_text(errno: i32) -> String {
    let errno = errno.saturating_abs();
    let Some(name) = errno::name(errno) else { return format!("error {errno}") };
    format!("error {errno} ({name}, {})", errno_words(errno))
}

/// Whether an errno means that permission was denied.
pub fn is_not_permitted(errno: Errno) -> bool {
    matches!(errno, libc::EPERM | libc::EACCES)
}

/// Returns the `strerror` text of a positive errno, as shown by `rbd`, QEMU and the shell.
fn errno_words(errno: i32) -> String {
    if errno == ENOTSUPP {
        return "Operation is not supported".to_owned();
    }
    let words = io::Error::from_raw_os_error(errno).to_string();
    words.strip_suffix(&format!(" (os error {errno})")).map_or(words.clone(), str::to_owned)
}

/// Formats an error and all its causes on one line, with errnos in the format of [`errno_text`].
pub fn error_text(error: &anyhow::Error) -> String {
    error.chain().map(cause_text).collect::<Vec<_>>().join(": ")
}

/// Formats an error without its causes.
pub fn cause_text(error: &(dyn Error + 'static)) -> String {
    // A system call through the nix crate fails with an enum whose variants are the errnos' names.
    let text = error.to_string();
    let name = text.split_once(": ").map(|(name, _)| name);
    let errno = name.and_then(errno::by_name).filter(|_| name == Some(&format!("{error:?}")));
    errno.map_or_else(|| with_errnos(&text), errno_text)
}

/// Replaces every errno in the standard library's format, `No such file or directory (os error 2)`,
/// with [`errno_text`].
fn with_errnos(text: &str) -> String {
    let numbers =
        text.split("(os error ").skip(1).filter_map(|rest| rest.split_once(')')?.0.parse().ok());
    numbers.fold(text.to_owned(), |text, errno| {
        text.replace(&io::Error::from_raw_os_error(errno).to_string(), &errno_text(errno))
    })
}

/// Turns a bare errno into a failure that names the operation.
pub trait OrFailure<T> {
    /// `what` is the operation and its object: `open vm-516-disk-0`.
    fn or_failure(self, what: impl fmt::Display) -> Result<T, Failure>;
}

impl<T> OrFailure<T> for Result<T, Errno> {
    fn or_failure(self, what: impl fmt::Display) -> Result<T, Failure> {
        self.map_err(|errno| Failure::errno(what.to_string(), errno))
    }
}

impl Failure {
    /// Creates a failure from an errno of either sign (Ceph returns it negative), with its
    /// `strerror` text as the message.
    pub fn errno(what: impl Into<String>, errno: i32) -> Self {
        let errno = errno.saturating_abs();
        Self { errno: Some(errno), ..Self::new(what, errno_words(errno)) }
    }

    /// Creates a failure from an I/O error.
    pub fn io(what: impl Into<String>, error: &io::Error) -> Self {
        match error.raw_os_error() {
            Some(errno) => Self::errno(what, errno),
            // One of our own size limits, which the message names.
            None if error.kind() == io::ErrorKind::FileTooLarge => {
                Self { errno: Some(libc::EFBIG), ..Self::new(what, error.to_string()) }
            }
            None => Self::new(what, cause_text(error)),
        }
    }

    /// Creates a failure from an I/O error on a path: `read /etc/pve/storage.cfg`.
    pub fn path(verb: &str, path: impl AsRef<Path>, error: &io::Error) -> Self {
        Self::io(format!("{verb} {}", path.as_ref().display()), error)
    }

    pub fn new(what: impl Into<String>, message: impl Into<String>) -> Self {
        Self { origin: Origin::Outside, what: what.into(), errno: None, message: message.into() }
    }

    /// Creates the failure for a request that was still unanswered at our own deadline.
    pub fn late(what: impl Into<String>) -> Self {
        Self::new(what, "no answer reached this node in time").on(Origin::Late)
    }

    /// Whether the other side answered with one of these errnos.
    pub fn is_one_of(&self, errnos: &[Errno]) -> bool {
        self.origin == Origin::Outside && self.errno.is_some_and(|errno| errnos.contains(&errno))
    }

    /// Whether the other side timed out (110 ETIMEDOUT).
    pub fn is_no_answer(&self) -> bool {
        self.is_one_of(&[libc::ETIMEDOUT])
    }

    /// Whether Ceph's time limit or our own has ended the request.
    pub fn is_timeout(&self) -> bool {
        self.is_no_answer() || self.origin == Origin::Late
    }

    /// Whether an OSD or a monitor denied permission.
    pub fn is_refusal(&self) -> bool {
        self.origin == Origin::Outside && self.errno.is_some_and(is_not_permitted)
    }

    /// Sets the side on which the failure occurred.
    #[must_use]
    pub fn on(mut self, origin: Origin) -> Self {
        self.origin = origin;
        self
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {}: ", self.what)?;
        let Some(errno) = self.errno else { return f.write_str(&self.message) };
        f.write_str(&errno_text(errno))?;
        // Append the message without repeating the errno's text.
        match self.message.strip_prefix(&errno_words(errno)) {
            Some(rest) => f.write_str(rest),
            None => write!(f, ": {}", self.message),
        }
    }
}

impl Error for Failure {}

#[cfg(test)]
mod tests {
    use super::*;

    /// The words are those that Ceph's own programs show: nix has others for some of them.
    #[test]
    fn an_errno_has_its_number_its_name_and_the_words_that_people_search_for() {
        for (errno, text) in [
            (-5, "error 5 (EIO, Input/output error)"),
            (95, "error 95 (EOPNOTSUPP, Operation not supported)"),
            (524, "error 524 (ENOTSUPP, Operation is not supported)"),
            (4000, "error 4000"),
        ] {
            assert_eq!(errno_text(errno), text);
        }
    }

    #[test]
    fn an_error_says_the_errno_of_each_cause_in_full() {
        let io = io::Error::from_raw_os_error(13);
        let nested = io::Error::other(format!("{io} at path \"/x\""));
        let error = anyhow::Error::new(nested).context("cannot write");
        let expected = "cannot write: error 13 (EACCES, Permission denied) at path \"/x\"";
        assert_eq!(error_text(&error), expected);
        for text in ["what (os error 13)", "(os error ", "a (os error x) b"] {
            assert_eq!(with_errnos(text), text);
        }
    }

    #[test]
    fn what_is_said_beyond_the_errno_is_shown_and_its_words_once() {
        let mut failure = Failure::io("read f", &io::Error::from_raw_os_error(2));
        failure.message += "; is it there?";
        let expected = "cannot read f: error 2 (ENOENT, No such file or directory); is it there?";
        assert_eq!(failure.to_string(), expected);
        failure.message = "the parent is gone".to_owned();
        let expected =
            "cannot read f: error 2 (ENOENT, No such file or directory): the parent is gone";
        assert_eq!(failure.to_string(), expected);
        let negative = Failure::errno("open x", -5);
        assert_eq!(negative.to_string(), "cannot open x: error 5 (EIO, Input/output error)");
    }
}
