//! The headers and the layout of a mail to root.

use crate::base::plain::{plain, visible};
use crate::report::layout::hanging;

/// A mail of one paragraph; `log` is the command that shows more.
pub fn short(node: &str, to: &str, subject: &str, body: &str, log: &str) -> String {
    with_headers(node, to, subject, &wrapped("", &plain(body)), log)
}

pub fn with_headers(node: &str, to: &str, subject: &str, body: &str, log: &str) -> String {
    let to = plain(to);
    let node = plain(node);
    let more = wrapped("", &format!("Sent by rbd-preflight; `{log}` on {node} has more."));
    let headers = "Auto-Submitted: auto-generated\nMIME-Version: 1.0\n\
        Content-Type: text/plain; charset=UTF-8\nContent-Transfer-Encoding: 8bit";
    let (subject, body) = (plain(subject), visible(body, &[]));
    format!("To: {to}\nSubject: {node}: {subject}\n{headers}\n\n{body}\n-- \n{more}")
}

/// Wraps a paragraph at 80 columns, with a hanging indent after its heading.
pub fn wrapped(heading: &str, text: &str) -> String {
    hanging(heading, text, Some(80)) + "\n"
}
