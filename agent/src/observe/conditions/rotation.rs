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
    let ids: Vec<String> = accepted.iter().map(ToString::to_string).collect();
    let (new, old) = (
        ids.first().map_or("", String::as_str),
        ids.last().map_or("", String::as_str),
    );
    let only = |hosts: &[String]| {
        format!(
            "only {new}, but two secrets are accepted on {}",
            hosts.join(", ")
        )
    };
    let both = |progress: String| format!("{new} (new) and {old} (old); {progress}");
    let copy_to = |hosts: &[String]| {
        format!(
            "copy {file} from this host to {} (mode 0600), then run `onemac reload` there",
            hosts.join(", ")
        )
    };
    let (accepts, advice) = match stage {
        RotationStage::NotLoadedHere { hosts } => (
            only(hosts),
            format!(
                "copy the secret file from {} to {file} on this host (mode 0600), then run \
                 `onemac reload` here",
                hosts.join(", ")
            ),
        ),
        RotationStage::NotLoadedOnPeers { hosts } => (
            both(format!(
                "{new} has not been loaded on {} yet",
                hosts.join(", ")
            )),
            copy_to(hosts),
        ),
        RotationStage::OldInUse { hosts } => (
            both(format!("{old} is still used by {}", hosts.join(", "))),
            format!(
                "this usually clears within a second; if it persists, {}",
                copy_to(hosts)
            ),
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
            (both(format!("all running hosts use {new}")), advice)
        }
        RotationStage::NotDroppedOnPeers { hosts } => (only(hosts), copy_to(hosts)),
    };
    Text::new(
        format!("secret rotation in progress: this host accepts {accepts}"),
        advice,
    )
}
