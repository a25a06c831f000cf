//! Asks the rules one by one. In a whole diagnosis, one rule often hides a gap in another.

mod changes;
mod clients;
mod devices;
mod verdicts;
