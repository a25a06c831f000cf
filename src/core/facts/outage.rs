//! The error of a reading during which /etc/pve was away. `sys::pmxcfs` in the program's crate
//! notices that, and has the rule for it.

use crate::facts::survey::Survey;
use std::fmt;

#[derive(Debug)]
pub struct Outage {
    pub message: String,
    /// Whether /etc/pve was back when the reading ended.
    pub is_over: bool,
    /// The survey that the outage has interrupted. It is only good for the risks that it has seen
    /// ([`crate::plan::earlier_reasons::EarlierReasons::add_risks`]).
    pub survey: Option<Box<Survey>>,
}

impl Outage {
    /// Creates an outage that still lasts.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), is_over: false, survey: None }
    }

    /// Whether an error is an outage after which the reading can be repeated at once.
    pub fn is_over(error: &anyhow::Error) -> bool {
        error.downcast_ref::<Self>().is_some_and(|outage| outage.is_over)
    }

    /// Adds the survey that the outage has interrupted, if that had a result.
    #[must_use]
    pub fn during(self, survey: Option<Survey>) -> Self {
        Self { survey: survey.map(Box::new), ..self }
    }
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Outage {}
