//! Tests of the safety rules, from values.

#[allow(dead_code)] // the main crate's tests use the rest
#[path = "../../../tests/unit/cases.rs"]
mod cases;
mod diagnosis;
mod earlier_reasons;
mod start_verdict;
mod users;
