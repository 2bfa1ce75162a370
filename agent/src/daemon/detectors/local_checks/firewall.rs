//! Confirms what a look at the firewall has found. While firewalld or ufw reloads, its rules drop
//! everything for a moment.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::doctor::FirewallFailures;
use crate::observe::conditions::{ClientFault, FirewallFault};

/// Time between the two looks that a new drop needs.
const SECOND_LOOK: Duration = Duration::from_secs(2);

/// The drops that the agent reports.
pub struct ConfirmedDrops {
    /// `None` if the previous agent has reported drops, which are then believed at the first look.
    drops: Option<Vec<FirewallFault>>,
}

impl ConfirmedDrops {
    pub fn new(is_inherited: bool) -> Self {
        ConfirmedDrops {
            drops: (!is_inherited).then(Vec::new),
        }
    }

    /// Looks at the firewall, and again if that finds a new drop. Returns the failures without the
    /// drops that were seen only once.
    pub async fn check<F>(&mut self, look: impl Fn() -> F) -> FirewallFailures
    where
        F: Future<Output = FirewallFailures>,
    {
        let mut failures = look().await;

        if let Some(known) = &self.drops
            && !failures.drops.iter().all(|fault| known.contains(fault))
        {
            let suspected = failures.drops;
            tokio::time::sleep(SECOND_LOOK).await;

            failures = look().await;
            failures
                .drops
                .retain(|fault| known.contains(fault) || suspected.contains(fault));
        }

        self.drops = Some(failures.drops.clone());
        failures
    }
}

/// Combines all firewall faults into one warning.
pub fn summarize(faults: &[FirewallFault]) -> Option<ClientFault> {
    let (first, others) = faults.split_first()?;
    let blocked: BTreeSet<&String> = faults
        .iter()
        .filter_map(FirewallFault::blocked_service)
        .collect();
    let blocked_services = blocked.into_iter().cloned().collect();

    Some(ClientFault::Firewall {
        first: first.clone(),
        others: others.len(),
        blocked_services,
    })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    fn fault(port: u16) -> FirewallFault {
        FirewallFault::PublishedPortsUntracked {
            ports: vec![port.to_string()],
        }
    }

    /// Runs one check, which must take exactly these looks. Each lists the blocked ports.
    async fn assert_reports(confirmed: &mut ConfirmedDrops, looks: &[&[u16]], expected: &[u16]) {
        let faults = |ports: &[u16]| ports.iter().copied().map(fault).collect::<Vec<_>>();
        let looks = RefCell::new(looks.iter());
        let look = || async {
            FirewallFailures {
                drops: faults(looks.borrow_mut().next().unwrap()),
                notrack_rule: None,
            }
        };

        assert_eq!(confirmed.check(look).await.drops, faults(expected));
        assert_eq!(looks.borrow().len(), 0);
    }

    #[tokio::test]
    async fn only_a_new_drop_needs_two_looks() {
        let mut confirmed = ConfirmedDrops::new(false);
        assert_reports(&mut confirmed, &[&[80, 443], &[80, 25]], &[80]).await;
        assert_reports(&mut confirmed, &[&[80]], &[80]).await;
        assert_reports(&mut confirmed, &[&[]], &[]).await;
    }

    #[tokio::test]
    async fn inherited_drop_is_reported_at_once_and_outlasts_a_reload() {
        let mut confirmed = ConfirmedDrops::new(true);
        assert_reports(&mut confirmed, &[&[80]], &[80]).await;
        assert_reports(&mut confirmed, &[&[7953], &[80]], &[80]).await;
    }
}
