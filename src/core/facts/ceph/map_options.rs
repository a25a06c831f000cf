//! An image's `rbd_default_map_options`, and the record that is kept while they have our `noshare`.

use serde::{Deserialize, Serialize};

/// The option from which `rbd map` takes its defaults.
pub const OPTION: &str = "rbd_default_map_options";

/// The two values of `rbd_default_map_options` that can apply to an image. Ceph does not merge
/// them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MapOptionLevels {
    /// The value in the image's own configuration, if it has one.
    pub own: Option<String>,
    /// What applies without that: the pool's value, or else that of ceph.conf and the monitors.
    pub inherited: String,
}

/// Written when `noshare` is added to the image's own `rbd_default_map_options`, and removed when
/// they are restored. It names no image, because a clone inherits the option along with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "MapOptionsNote"))]
pub struct MapOptionsRecord {
    /// The image's own value before the change; `None` if it had none.
    pub had: Option<String>,
    /// The value that was written.
    pub wrote: String,
}

impl MapOptionLevels {
    /// The options that `rbd map` uses.
    pub fn effective(&self) -> &str {
        self.own.as_deref().unwrap_or(&self.inherited)
    }

    /// Returns the effective options with `noshare` added. Of two opposite flags, the last wins.
    pub fn with_noshare(&self) -> String {
        match self.effective().trim().trim_end_matches(',') {
            "" => "noshare".to_owned(),
            others => format!("{others},noshare"),
        }
    }

    /// Whether the image still has the value that the record says we wrote.
    pub fn is_ours(&self, record: &MapOptionsRecord) -> bool {
        self.own.as_ref() == Some(&record.wrote)
    }

    /// Returns the values after a restoration. A value that is no longer ours stays.
    #[must_use]
    pub fn restored(&self, record: &MapOptionsRecord) -> Self {
        let own = if self.is_ours(record) { &record.had } else { &self.own };
        Self { own: own.clone(), inherited: self.inherited.clone() }
    }
}
