//! The operators' tools, one folder each. None of them takes part in a start, and only
//! `dispatch` names them. Each folder reads, decides, changes and prints, and its `command` ties
//! that together.

pub mod attach;
pub mod defaults;
pub mod doctor;
pub mod keys;
pub mod leave;
pub mod rehearse;
pub mod rescue;
pub mod undo;
pub mod watch;
