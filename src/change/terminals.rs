//! Shows a notice on a terminal at which somebody is logged in, as `wall` does.

use crate::change::permitted::write_own_file;
use crate::journal::permit::Permit;
use crate::journal::unrecorded::OwnFile;
use crate::sys::root::Root;

/// `name` is the terminal's path below /dev.
pub fn write_to_terminal(root: &Root, name: &str, text: &str) -> std::io::Result<()> {
    let permit = Permit::for_own_file(OwnFile::Terminal { name: name.to_owned() });
    // An editor may have turned off the translation of line ends.
    write_own_file(root, &permit, text.replace('\n', "\r\n").as_bytes())
}
