//! Keeps one `onemac apply` from replacing a config that another is still distributing.
//!
//! A config becomes active only when every live host has staged it, so at most one of two
//! concurrent commands can finish. Each may have locked some hosts. The digests of their files
//! decide which one rolls back, and which one waits for that.
//!
//! A command stages its file on each other host in turn, and then on its own. It also rolls back if
//! a third config becomes active, or if a host that confirmed the file does not report it within
//! two leases and 3 s. A file that changes only comments, `metrics` or `on_event` is never staged,
//! so two such changes can still leave different files on the hosts.

use std::cmp::Ordering;
use std::time::Duration;

use onemac_core::time::Time;
use onemac_core::view::ConfigId;

/// How long a lock outlasts a command that was interrupted.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(20);

/// Why a locked host refuses a config.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contention {
    /// The refused command must roll back.
    GiveWay,
    /// The other command will roll back when it reaches a host that this one has locked.
    Wait,
}

impl Contention {
    /// Returns the refusal. Replies between hosts are text, so these are part of the protocol.
    pub fn reply(self) -> &'static str {
        match self {
            Self::GiveWay => "another `onemac apply` is in progress and takes precedence",
            Self::Wait => "another `onemac apply` is in progress",
        }
    }

    /// Recognises the result of [`Self::reply`].
    pub fn from_reply(reply: &str) -> Option<Self> {
        [Self::GiveWay, Self::Wait]
            .into_iter()
            .find(|contention| contention.reply() == reply)
    }
}

/// Held from when a host accepts a config until that config is active, rolled back or replaced by
/// a reload.
#[derive(Debug, Default)]
pub(super) struct ApplyLock(Option<Holder>);

#[derive(Debug)]
struct Holder {
    text_digest: [u8; 32],
    config: ConfigId,
    /// Whether the file is still on its way to the disk, so that it cannot have been staged yet.
    is_being_stored: bool,
    expires_at: Time,
}

impl ApplyLock {
    /// Takes the lock for `text`, which parses to `config`. The same text may take it again.
    pub fn acquire(
        &mut self,
        now: Time,
        text: &str,
        config: ConfigId,
        staged: Option<ConfigId>,
    ) -> Result<(), Contention> {
        let text_digest = digest(text);
        if let Some(holder) = &self.0
            && now < holder.expires_at
            && (holder.is_being_stored || staged == Some(holder.config))
        {
            match text_digest.cmp(&holder.text_digest) {
                Ordering::Less => return Err(Contention::GiveWay),
                Ordering::Greater => return Err(Contention::Wait),
                Ordering::Equal => {}
            }
        }

        self.0 = Some(Holder {
            text_digest,
            config,
            is_being_stored: true,
            expires_at: now + LOCK_TIMEOUT,
        });
        Ok(())
    }

    /// Records that a config has been loaded from disk.
    pub fn record_load(&mut self, config: ConfigId) {
        if let Some(holder) = &mut self.0
            && holder.config == config
        {
            holder.is_being_stored = false;
        }
    }

    /// Releases the lock if `text` holds it.
    pub fn release(&mut self, text: &str) {
        self.0.take_if(|holder| holder.text_digest == digest(text));
    }
}

fn digest(text: &str) -> [u8; 32] {
    blake3::hash(text.as_bytes()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(text: &str) -> ConfigId {
        ConfigId(std::array::from_fn(|i| digest(text)[i]))
    }

    fn acquire(lock: &mut ApplyLock, text: &str, staged: Option<&str>) -> Result<(), Contention> {
        lock.acquire(Time::default(), text, id(text), staged.map(id))
    }

    fn held_by(text: &str) -> ApplyLock {
        let mut lock = ApplyLock::default();
        acquire(&mut lock, text, None).unwrap();
        lock
    }

    #[test]
    fn exactly_one_of_two_commands_gives_way() {
        let first = acquire(&mut held_by("a"), "b", None).unwrap_err();
        let second = acquire(&mut held_by("b"), "a", None).unwrap_err();
        assert_ne!(first, second);
    }

    #[test]
    fn command_can_be_repeated() {
        assert_eq!(acquire(&mut held_by("a"), "a", None), Ok(()));
    }

    #[test]
    fn lock_lasts_while_the_config_is_staged() {
        let mut lock = held_by("a");
        lock.record_load(id("a"));

        assert!(acquire(&mut lock, "b", Some("a")).is_err());
        assert!(acquire(&mut lock, "b", None).is_ok());
    }

    #[test]
    fn only_the_holders_rollback_releases_the_lock() {
        let mut lock = held_by("a");
        lock.record_load(id("previous"));
        lock.release("b");
        assert!(acquire(&mut lock, "b", None).is_err());

        lock.release("a");
        assert!(acquire(&mut lock, "b", None).is_ok());
    }

    #[test]
    fn abandoned_lock_expires() {
        let later = Time::default() + LOCK_TIMEOUT;
        assert!(
            held_by("a")
                .acquire(later, "b", id("b"), Some(id("a")))
                .is_ok()
        );
    }
}
