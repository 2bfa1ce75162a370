//! The stages of a secret rotation and their messages.

use super::text::Text;
use crate::config::secret::SecretId;

/// What a secret rotation is waiting for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RotationStage {
    /// These peers have a new secret that this host has not loaded.
    NotLoadedHere { hosts: Vec<String> },
    /// These peers have not loaded the new secret.
    NotLoadedOnPeers { hosts: Vec<String> },
    /// These peers have loaded the new secret but still sign with the old one.
    OldInUse { hosts: Vec<String> },
    /// All running hosts use the new secret. The hosts in `down` will need it when they return.
    ReadyToDrop { down: Vec<String> },
    /// This host has dropped the old secret, but these peers have not.
    NotDroppedOnPeers { hosts: Vec<String> },
}

/// Returns the message for a rotation stage. `accepted` lists this host's secrets, newest first,
/// and `file` is the path of its secret file.
pub(super) fn text(accepted: &[SecretId], file: &str, stage: &RotationStage) -> Text {
    let accepts = describe_accepted(accepted, stage);
    Text::new(
        format!("secret rotation in progress: this host accepts {accepts}"),
        advice(file, stage),
    )
}

/// Names the secrets that this host accepts, and says how far the other hosts are.
fn describe_accepted(accepted: &[SecretId], stage: &RotationStage) -> String {
    let new = accepted.first().map_or(String::new(), ToString::to_string);
    let old = accepted.last().map_or(String::new(), ToString::to_string);
    let both = format!("{new} (new) and {old} (old)");

    match stage {
        RotationStage::NotLoadedHere { hosts } | RotationStage::NotDroppedOnPeers { hosts } => {
            format!(
                "only {new}, but two secrets are accepted on {}",
                hosts.join(", ")
            )
        }
        RotationStage::NotLoadedOnPeers { hosts } => format!(
            "{both}; {new} has not been loaded on {} yet",
            hosts.join(", ")
        ),
        RotationStage::OldInUse { hosts } => {
            format!("{both}; {old} is still used by {}", hosts.join(", "))
        }
        RotationStage::ReadyToDrop { .. } => format!("{both}; all running hosts use {new}"),
    }
}

fn advice(file: &str, stage: &RotationStage) -> String {
    match stage {
        RotationStage::NotLoadedHere { hosts } => format!(
            "copy the secret file from {} to {file} on this host (mode 0600), then run `onemac \
             reload` here",
            hosts.join(", ")
        ),
        RotationStage::NotLoadedOnPeers { hosts } | RotationStage::NotDroppedOnPeers { hosts } => {
            copy_advice(file, hosts)
        }
        RotationStage::OldInUse { hosts } => format!(
            "this usually clears within a second; if it persists, {}",
            copy_advice(file, hosts)
        ),
        RotationStage::ReadyToDrop { down } => {
            let mut advice = format!(
                "run `onemac keygen --drop {file}`, copy the file to every host (mode 0600), then \
                 run `onemac reload` on every host"
            );
            if !down.is_empty() {
                advice += &format!(
                    "; also copy it to {} (currently down) before the agent starts there",
                    down.join(", ")
                );
            }
            advice
        }
    }
}

fn copy_advice(file: &str, hosts: &[String]) -> String {
    format!(
        "copy {file} from this host to {} (mode 0600), then run `onemac reload` there",
        hosts.join(", ")
    )
}
