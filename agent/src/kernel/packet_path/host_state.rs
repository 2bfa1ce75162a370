//! The parts of the desired rules that depend on the kernel, and on what an earlier agent has left in
//! it.

use onemac_rules::{DesiredState, macvlan_mac};

use super::forwarding;
use crate::config::instance;
use crate::kernel::interfaces::fence::FencedInterface;
use crate::kernel::interfaces::link::Links;
use crate::kernel::monitors::boot_file::has_hooks_by_name;
use crate::kernel::sysctl::SavedSysctls;
use crate::util::error::Result;

/// Fills them in before the rules are first installed, so that a restart finds those unchanged.
pub(in crate::kernel) async fn read(
    links: &Links,
    sysctls: &SavedSysctls,
    wanted: &mut DesiredState,
) -> Result<()> {
    wanted.forwarding_guard = forwarding::guard(links, wanted, &sysctls.switched_on()).await?;

    // If nftables does not work, the installation of the rules explains why.
    let has_former_maps = instance::open_netfilter().and_then(|mut rules| rules.has_former_maps());
    wanted.has_former_maps = has_former_maps.unwrap_or(false);
    Ok(())
}

/// Decides whether a chain or a tc filter hides the cluster MAC on the macvlan interface, which must
/// exist. This too precedes the first installation.
pub(in crate::kernel) async fn choose_mask(links: &Links, wanted: &mut DesiredState) {
    let macvlan = FencedInterface {
        index: wanted.indexes.macvlan,
        mac: macvlan_mac(wanted.cluster_mac),
        masked_as: Some(wanted.interface_mac),
    };
    wanted.second_mask = has_hooks_by_name() || links.lacks_rewrite(&macvlan).await;
}

/// Copies them into the rules for a new configuration.
pub(in crate::kernel) fn carry_over(old: &DesiredState, new: &mut DesiredState) {
    new.second_mask = old.second_mask;
    new.forwarding_guard = old.forwarding_guard.clone();
    new.has_former_maps = old.has_former_maps;
}
