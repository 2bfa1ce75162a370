//! Secret rotation in the daemon: checks whether a new secret file is safe to load, and reports the
//! remaining steps.

use std::collections::HashMap;
use std::path::Path;

use onemac_core::node::Status;

use crate::config::secret::{SecretId, Secrets};
use crate::daemon::context::Context;
use crate::gossip::auth::PeerSecrets;
use crate::observe::conditions::{Condition, RotationStage};
use crate::util::error::Result;

/// The secrets that a live host uses and accepts.
struct Peer<'a> {
    name: &'a str,
    peer_secrets: PeerSecrets,
}

impl Peer<'_> {
    /// Whether the host is known to accept a secret.
    fn accepts(&self, id: SecretId) -> bool {
        self.peer_secrets.last == Some(id) || self.peer_secrets.accepts.contains(&id)
    }

    /// Whether this host still receives the peer's messages after a change of its own secrets.
    fn stays_reachable(&self, before: &[SecretId], after: &[SecretId]) -> bool {
        match self.peer_secrets.last {
            Some(last) => after.contains(&last),
            None => before.iter().all(|id| after.contains(id)),
        }
    }
}

/// Returns an error if this host cannot safely switch to these contents of its secret file.
pub fn validate(
    context: &Context,
    secrets: &Secrets,
    status: &Status,
    peer_secrets: &HashMap<String, PeerSecrets>,
) -> Result<()> {
    let path = context.secret_path();
    let shown = path.display();

    if secrets.hash_key() != context.secrets.hash_key() {
        return Err(usage!(
            "the secret file {shown} has a different hash seed from the one in use, which would \
             reassign all clients; nothing was changed. To rotate the secret, run `onemac keygen \
             --add` on the current file, which keeps the seed"
        ));
    }

    let live = live_peers(status, &context.host.name, peer_secrets);
    let unreachable = cut_off(&context.secrets.ids(), &secrets.ids(), &live);
    if *secrets != context.secrets && !unreachable.is_empty() {
        return Err(usage!(
            "loading {shown} would cut this host off from {0}, because the file lacks the secret \
             in use there; nothing was changed. Add the new secret with `onemac keygen --add`, \
             and drop the old one only when `onemac status` shows that all running hosts use the \
             new one. If you no longer have a file with both secrets, or the old one is \
             compromised, stop each agent in turn and start it with the new file",
            unreachable.join(", ")
        ));
    }
    Ok(())
}

/// Describes which secrets are now accepted.
pub fn describe_accepted(secrets: &Secrets) -> String {
    match secrets.ids()[..] {
        [first, second] => format!("secrets {first} and {second} are accepted"),
        _ => format!("only secret {} is accepted", list(&secrets.ids())),
    }
}

/// Describes the progress of a secret rotation and the next step.
pub fn problem(
    me: &str,
    accepted: &[SecretId],
    file: &Path,
    status: &Status,
    peer_secrets: &HashMap<String, PeerSecrets>,
) -> Option<Condition> {
    let live = live_peers(status, me, peer_secrets);
    let down = status
        .hosts
        .iter()
        .filter(|host| host.name != *me && !host.alive)
        .map(|host| host.name.clone())
        .collect();

    let stage = stage(accepted, &live, down)?;
    Some(Condition::SecretRotation {
        accepted: accepted.to_vec(),
        file: file.display().to_string(),
        stage,
    })
}

fn live_peers<'a>(
    status: &'a Status,
    me: &str,
    peer_secrets: &HashMap<String, PeerSecrets>,
) -> Vec<Peer<'a>> {
    status
        .hosts
        .iter()
        .filter(|host| host.name != me && host.alive)
        .map(|host| Peer {
            name: &host.name,
            peer_secrets: peer_secrets.get(&host.name).cloned().unwrap_or_default(),
        })
        .collect()
}

/// Returns the live hosts that would be cut off, because they would share no secret with this host
/// or are still sending with one that it would drop. A host whose secrets are unknown is safe only
/// if all current secrets are kept.
fn cut_off<'a>(before: &[SecretId], ours: &[SecretId], live: &[Peer<'a>]) -> Vec<&'a str> {
    live.iter()
        .filter(|peer| !peer.stays_reachable(before, ours))
        .map(|peer| peer.name)
        .collect()
}

/// Returns the stage of a secret rotation, if one is in progress.
fn stage(ours: &[SecretId], live: &[Peer<'_>], down: Vec<String>) -> Option<RotationStage> {
    // With two secrets, this host is in the middle of a rotation.
    if let [new, _] = ours[..] {
        if let Some(hosts) = peers_where(live, |peer| !peer.accepts(new)) {
            return Some(RotationStage::NotLoadedOnPeers { hosts });
        }
        if let Some(hosts) = peers_where(live, |peer| peer.peer_secrets.last != Some(new)) {
            return Some(RotationStage::OldInUse { hosts });
        }
        return Some(RotationStage::ReadyToDrop { down });
    }

    let ahead = peers_where(live, |peer| {
        let newest = peer.peer_secrets.accepts.first();
        newest.is_some_and(|id| !ours.contains(id))
    });
    if let Some(hosts) = ahead {
        return Some(RotationStage::NotLoadedHere { hosts });
    }

    let behind = peers_where(live, |peer| {
        let accepted = &peer.peer_secrets.accepts;
        accepted.iter().any(|id| !ours.contains(id))
    });
    behind.map(|hosts| RotationStage::NotDroppedOnPeers { hosts })
}

/// Returns the names of the matching peers, or `None` if there are none.
fn peers_where(live: &[Peer<'_>], matches: impl Fn(&Peer<'_>) -> bool) -> Option<Vec<String>> {
    let hosts: Vec<String> = live
        .iter()
        .filter(|peer| matches(peer))
        .map(|peer| peer.name.into())
        .collect();
    if hosts.is_empty() { None } else { Some(hosts) }
}

fn list(ids: &[SecretId]) -> String {
    ids.iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u8) -> SecretId {
        SecretId([n; 4])
    }

    fn peer<'a>(name: &'a str, last: u8, accepts: &[u8]) -> Peer<'a> {
        Peer {
            name,
            peer_secrets: PeerSecrets {
                last: Some(id(last)),
                accepts: accepts.iter().map(|&n| id(n)).collect(),
            },
        }
    }

    #[test]
    fn lists_hosts_that_would_be_cut_off() {
        let live = [
            peer("a", 1, &[2, 1]),
            peer("b", 1, &[1]),
            peer("c", 2, &[2, 1]),
            peer("d", 1, &[]),
        ];
        let [one, two, both] = [&[id(1)][..], &[id(2)], &[id(2), id(1)]];
        assert!(cut_off(one, both, &live).is_empty());
        assert_eq!(cut_off(both, two, &live), ["a", "b", "d"]);
        assert_eq!(cut_off(both, one, &live), ["c"]);
        assert!(cut_off(both, two, &[peer("c", 2, &[2])]).is_empty());
        assert!(cut_off(one, two, &[]).is_empty());
        // A host whose messages only arrive indirectly, through other hosts.
        let unknown = || Peer {
            name: "e",
            peer_secrets: PeerSecrets::default(),
        };
        assert!(cut_off(one, both, &[unknown()]).is_empty());
        assert_eq!(cut_off(both, two, &[unknown()]), ["e"]);
    }

    #[test]
    fn each_rotation_stage_reports_next_step() {
        let warning = |ours: &[u8], live: &[Peer<'_>], dead: &[&str]| {
            let ours: Vec<_> = ours.iter().map(|&n| id(n)).collect();
            let stage = stage(&ours, live, dead.iter().map(ToString::to_string).collect())?;
            let text = Condition::SecretRotation {
                accepted: ours,
                file: "key".into(),
                stage,
            }
            .text();
            Some(format!("{} -> {}", text.what, text.advice))
        };
        assert_eq!(
            warning(&[1], &[peer("a", 1, &[1]), peer("b", 1, &[])], &["c"]),
            None
        );
        let assert_contains = |message: Option<String>, words: &[&str]| {
            let message = message.unwrap();
            words
                .iter()
                .for_each(|word| assert!(message.contains(word), "{word}: {message}"));
        };
        // First only another host has the new secret, and then only this host has it.
        assert_contains(
            warning(&[1], &[peer("a", 1, &[2, 1]), peer("b", 1, &[1])], &[]),
            &["copy the secret file from a to key on this host"],
        );
        assert_contains(
            warning(&[2, 1], &[peer("a", 1, &[1]), peer("b", 2, &[2, 1])], &[]),
            &[
                "02020202 has not been loaded on a",
                "copy key from this host to a",
            ],
        );
        assert_contains(
            warning(&[2, 1], &[peer("a", 1, &[2, 1])], &[]),
            &["01010101 is still used by a"],
        );
        assert_contains(
            warning(
                &[2, 1],
                &[peer("a", 2, &[2, 1]), peer("b", 2, &[2])],
                &["c"],
            ),
            &[
                "all running hosts use 02020202",
                "keygen --drop key",
                "also copy it to c (currently down)",
            ],
        );
        // This host has dropped the old secret, but another host has not.
        assert_contains(
            warning(&[2], &[peer("a", 2, &[2, 1])], &[]),
            &["copy key from this host to a"],
        );
    }
}
