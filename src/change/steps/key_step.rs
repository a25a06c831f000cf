//! A step of `keys renew` or `keys repair`.

use crate::base::command::Command;
use crate::base::quote::quoted;
use crate::diagnose::remedies::external_cluster::ClusterRoute;
use crate::facts::ceph::caps::{Caps, with_caps};
use serde::{Deserialize, Serialize};

const GET_OR_CREATE: &str = "ceph auth get-or-create";

/// A step, as the journal has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "kebab-case")]
pub enum KeyStep {
    /// Makes the user, or finds it.
    CreateUser {
        storage: String,
        user: String,
        caps: Caps,
        /// Where it is not to be the cluster's own choice.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        key_type: Option<String>,
    },
    /// Puts the user's key into a keyring, beside what is there.
    AddKey {
        storage: String,
        user: String,
        file: String,
        /// Where the file is copied first. Without it, no other key of the user is replaced.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        kept: Option<String>,
        /// The keyring that the key comes from, instead of the monitors.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        from: Option<String>,
    },
    /// Makes QEMU read the user's key in the storage's own keyring, by a section of the ceph.conf
    /// that it reads.
    LeadQemu {
        storage: String,
        user: String,
        conf: String,
        /// The keyring; those of other storages with the same user after it, separated by commas.
        keyring: String,
    },
    /// Moves an unused keyring to a place that only root on this node can read.
    MoveCopy { storage: String, user: String, file: String, to: String },
    /// Makes the storage connect as the user; without one as client.admin.
    UseUser { storage: String, user: Option<String> },
}

impl KeyStep {
    pub fn storage(&self) -> &str {
        match self {
            Self::CreateUser { storage, .. }
            | Self::AddKey { storage, .. }
            | Self::LeadQemu { storage, .. }
            | Self::MoveCopy { storage, .. }
            | Self::UseUser { storage, .. } => storage,
        }
    }

    pub fn describe(&self) -> String {
        match self {
            Self::CreateUser { user, caps, key_type, .. } => {
                let osd = caps.0.get("osd").map_or_default(String::as_str);
                let of_type =
                    key_type.iter().map(|name| format!(" of type {name}")).collect::<String>();
                format!("create the user client.{user} with a new key{of_type} (osd '{osd}')")
            }
            Self::AddKey { user, file, kept: Some(kept), from, .. } => {
                let source = from.as_deref().unwrap_or("Ceph");
                format!(
                    "copy {file} to {kept}, then replace its key of client.{user} with the one \
                        from {source}"
                )
            }
            Self::AddKey { user, file, .. } => {
                format!("add the key of client.{user} to {file}, and keep what is there")
            }
            Self::LeadQemu { user, conf, keyring, .. } => {
                format!("set `keyring = {keyring}` for client.{user} in {conf}, which QEMU reads")
            }
            Self::MoveCopy { file, to, .. } => {
                format!("move {file} to {to}, because nothing reads it any more")
            }
            Self::UseUser { storage, user } => {
                format!("let {storage} connect as client.{}", user.as_deref().unwrap_or("admin"))
            }
        }
    }

    /// The same as a line for a shell. It shows no key.
    pub fn command(&self, route: ClusterRoute<'_>) -> String {
        match self {
            Self::CreateUser { user, caps, key_type, .. } => {
                format!("{} >/dev/null", route.display(creation(user, caps, key_type.as_deref())))
            }
            Self::AddKey { user, file, kept, from, .. } => {
                let file = quoted(file);
                let copy = |kept| format!("cp --backup=numbered {file} {} && ", quoted(kept));
                let keep = kept.as_ref().map_or_default(copy);
                let print = match from {
                    Some(from) => format!("cat {}", quoted(from)),
                    None => {
                        route.display(Command::words(GET_OR_CREATE).arg(format!("client.{user}")))
                    }
                };
                // The file's last line may lack its end.
                format!("(umask 077; {keep}(echo; {print}) >>{file})")
            }
            // Of several equal names in a section the last one holds.
            Self::LeadQemu { user, conf, keyring, .. } => {
                let format = quoted("\n[%s]\n\tkeyring = %s\n");
                let user = quoted(format!("client.{user}"));
                format!("printf {format} {user} {} >>{}", quoted(keyring), quoted(conf))
            }
            Self::MoveCopy { .. } | Self::UseUser { .. } => {
                self.mv().or_else(|| self.pvesm()).map_or_default(|it| it.display())
            }
        }
    }

    /// Returns the `mv` command for a keyring copy. It never overwrites a file.
    pub fn mv(&self) -> Option<Command> {
        let Self::MoveCopy { file, to, .. } = self else { return None };
        Some(Command::new("mv").args(["--backup=numbered", file, to]))
    }

    /// Returns the `pvesm` command that sets the user. It locks storage.cfg itself.
    pub fn pvesm(&self) -> Option<Command> {
        let Self::UseUser { storage, user } = self else { return None };
        let set = Command::new("pvesm").args(["set", storage]);
        Some(match user {
            Some(user) => set.args(["--username", user]),
            None => set.args(["--delete", "username"]),
        })
    }
}

/// Returns the command that creates a user and prints its keyring.
pub fn creation(user: &str, caps: &Caps, key_type: Option<&str>) -> Command {
    let of_type = key_type.into_iter().flat_map(|name| ["--key_type", name]);
    with_caps(Command::words(GET_OR_CREATE).args(of_type), user, caps)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::assert_matches;

    /// As versions wrote them that put the key into two files.
    #[test]
    fn steps_of_earlier_versions_are_read() {
        let [storage, user, file] = ["s", "pve-s", "/etc/pve/priv/k"].map(str::to_owned);
        let read = |step: &str| serde_json::from_str::<KeyStep>(step).unwrap();
        let create =
            r#"{"caps":{"mon":"profile rbd"},"change":"create-user","storage":"s","user":"pve-s"}"#;
        assert_matches!(read(create), KeyStep::CreateUser { key_type: None, .. });
        let add = r#"{"change":"add-key","file":"/etc/pve/priv/k","storage":"s","user":"pve-s"}"#;
        assert_eq!(
            read(add),
            KeyStep::AddKey { storage: storage.clone(), user, file, kept: None, from: None }
        );
        let use_user = r#"{"change":"use-user","storage":"s","user":null}"#;
        assert_eq!(read(use_user), KeyStep::UseUser { storage, user: None });
    }
}
