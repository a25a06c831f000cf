//! What the Ceph manager's rbd_support module does with an image.

use crate::base::reading::Reading;
use serde::{Deserialize, Serialize};

/// What is known of the manager and one image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Manager {
    /// The addresses of the manager's clients that may open images.
    pub clients: Reading<Vec<String>>,
    /// The message of its task for the image: `Flattening image rbd/vm-516-disk-0`. If its clients
    /// are unknown, only a running task counts, because a queued one does not open the image.
    pub task: Reading<Option<String>>,
}
