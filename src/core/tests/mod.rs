//! Tests of the safety rules, from values.

#[allow(dead_code)] // the main crate's tests use the rest
#[path = "../../../tests/unit/cases.rs"]
mod cases;
mod conditions;
mod dead_clients;
mod deferred_starts;
mod diagnosis;
mod earlier_reasons;
mod guest_clients;
pub mod noshare;
mod object_map;
mod rescue;
mod resume;
mod runs_twice;
mod second_looks;
mod start_verdict;
mod users;
pub mod values;
