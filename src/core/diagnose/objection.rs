//! Why the last check before a change does not let it go ahead.

use std::fmt;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Objection {
    /// Only a second check, in so many seconds, can answer the question. The run waits for it.
    NotYet { seconds: u64, question: String },
    /// The change is forbidden, or no longer needed.
    No(String),
}

impl Objection {
    /// Returns the seconds until the second check, if that is all that the change needs.
    pub fn due_in(&self) -> Option<u64> {
        match self {
            Self::NotYet { seconds, .. } => Some(*seconds),
            Self::No(_) => None,
        }
    }
}

impl fmt::Display for Objection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotYet { seconds, question } => {
                write!(f, "only a second check, in {seconds} s, can show {question}")
            }
            Self::No(why) => f.write_str(why),
        }
    }
}
