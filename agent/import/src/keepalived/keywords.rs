//! Lists every keyword of keepalived.conf(5) and how the importer handles it.
//!
//! A test compares this table with the list in `tests/keepalived.keywords`. Keywords that are
//! converted by their block's reader are marked [`Handling::Read`]. All others either get a note
//! from this table or are irrelevant to a cluster without a master.

/// How the importer handles a keyword.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Handling {
    /// The reader for the enclosing block converts it or adds a note.
    Read,
    /// onemac has no equivalent. The note explains what happens instead and what to do.
    Unsupported(&'static str),
    /// onemac protects clients in a way of its own, which the note asks the operator to review.
    Replaced(&'static str),
    /// Ignored, because it makes no difference to clients.
    Irrelevant,
}
use Handling::{Irrelevant, Read, Replaced, Unsupported};

const EVENTS: &str = "not supported. Use `on_event`, which runs a command for every cluster event";
const TRACKING_NOTE: &str = "not supported, so it will not cause a failover. Add an equivalent \
                             test to the service's `check`: a command (`type: exec`) such as \
                             `grep -qx 0 FILE` for a tracked file";
const NETWORK: &str = "onemac does not manage other addresses, routes or rules. Add them to every \
                       host's network configuration";
const CHECK_SOURCE_NOTE: &str = "not supported: the kernel chooses the source of a health check. \
                                 Make sure that the real server accepts checks from the hosts' \
                                 own addresses";
const NO_CHECK: &str =
    "this type of check is not supported. Use another type, or a script (`type: exec`)";
pub(super) const ACCEPT_MODE_NOTE: &str =
    "onemac accepts traffic to the VIPs. To block it, use the hosts' firewall";
const BODY: &str =
    "not supported. A check can test the status code, and require a literal string with `body`";
const LINK_DELAYS: &str = "not supported, so a host gives up a service as soon as a tracked link goes \
                           down. To ride out a short loss, test the link in a `check` with \
                           `fall`. To delay the failback, set `preempt_delay`";
const LINK_POLLING: &str = "onemac relies on the link state that the driver reports. Make sure \
                            that `ip link` shows NO-CARRIER when the cable is pulled";
const ANNOUNCEMENTS: &str = "onemac has its own schedule. In relay mode, it announces a VIP for 8 \
                             s after a move, and then every 10 s while a host is down or \
                             stopped. In the other modes, a VIP's MAC address never changes";
const FIRST_SUCCESS: &str = "a check always counts as failed when the agent starts, but only until \
                             its first success, regardless of `rise`";

/// Each row has a block name, the handling, and a space-separated list of keywords.
const TABLE: &[(&str, Handling, &str)] = &[
    (
        "top",
        Read,
        "global_defs vrrp_instance vrrp_sync_group virtual_server virtual_server_group \
         vrrp_script vrrp_track_process",
    ),
    // Notes are added for the statements that refer to these blocks instead.
    (
        "top",
        Irrelevant,
        "vrrp_track_file track_file bfd_instance track_group",
    ),
    ("top", Replaced(ANNOUNCEMENTS), "garp_group"),
    ("top", Unsupported(LINK_DELAYS), "interface_up_down_delays"),
    (
        "top",
        Replaced(LINK_POLLING),
        "linkbeat_interfaces linkbeat_use_polling",
    ),
    (
        "top",
        Irrelevant,
        "instance use_pid_dir child_wait_time namespace_with_ipsets",
    ),
    (
        "top",
        Unsupported(NETWORK),
        "static_ipaddress static_routes static_rules",
    ),
    (
        "top",
        Unsupported(
            "start the agent in that namespace instead (`ip netns exec`, or \
             `NetworkNamespacePath=` in its unit)",
        ),
        "net_namespace net_namespace_ipvs",
    ),
    ("top", Read, "SSL"),
    (
        "global_defs",
        Read,
        "lvs_sync_daemon lvs_timeouts script_user enable_script_security default_interface \
         vrrp_strict vrrp_down_timer_adverts set_supplementary_groups \
         vrrp_startup_delay vrrp_delay_after_boot",
    ),
    (
        "global_defs",
        Read,
        "notification_email smtp_server smtp_alert smtp_alert_vrrp smtp_alert_checker \
         no_checker_emails",
    ),
    (
        "global_defs",
        Unsupported(
            "onemac has no SNMP or D-Bus interface. Monitor it as docs/how-to/monitoring.md \
             describes",
        ),
        "enable_traps enable_snmp_vrrp enable_snmp_keepalived enable_snmp_rfc enable_snmp_rfcv2 \
         enable_snmp_rfcv3 enable_snmp_checker enable_dbus",
    ),
    (
        "global_defs",
        Unsupported(EVENTS),
        "notify_fifo notify_fifo_script vrrp_notify_fifo vrrp_notify_fifo_script",
    ),
    (
        "global_defs",
        Unsupported(EVENTS),
        "lvs_notify_fifo lvs_notify_fifo_script",
    ),
    (
        "global_defs",
        Unsupported(
            "run this script from the systemd unit instead (`ExecStartPre=`, `ExecStopPost=`)",
        ),
        "startup_script shutdown_script",
    ),
    // Settings for keepalived's own processes, sockets, logs and files.
    (
        "global_defs",
        Irrelevant,
        "process_names process_name vrrp_process_name checker_process_name lvs_process_name",
    ),
    (
        "global_defs",
        Irrelevant,
        "bfd_process_name use_symlink_paths router_id lvs_id",
    ),
    (
        "global_defs",
        Irrelevant,
        "startup_script_timeout shutdown_script_timeout max_auto_priority",
    ),
    (
        "global_defs",
        Irrelevant,
        "min_auto_priority_delay checker_log_all_failures dynamic_interfaces umask random_seed",
    ),
    (
        "global_defs",
        Irrelevant,
        "reload_check_config reload_time_file reload_repeat reload_file include_check",
    ),
    (
        "global_defs",
        Irrelevant,
        "config_save_dir tmp_config_directory data_use_instance json_version iproute_usr_dir",
    ),
    (
        "global_defs",
        Irrelevant,
        "iproute_etc_dir state_dump_file stats_dump_file json_dump_file state_file_location",
    ),
    (
        "global_defs",
        Irrelevant,
        "stats_file_location json_file_location lvs_flush lvs_flush_on_stop lvs_flush_onstop",
    ),
    (
        "global_defs",
        Irrelevant,
        "vrrp_priority vrrp_no_swap vrrp_rt_priority vrrp_cpu_affinity vrrp_rlimit_rttime",
    ),
    (
        "global_defs",
        Irrelevant,
        "vrrp_rlimit_rtime checker_priority checker_no_swap checker_rt_priority",
    ),
    (
        "global_defs",
        Irrelevant,
        "checker_cpu_affinity checker_rlimit_rttime checker_rlimit_rtime bfd_priority",
    ),
    (
        "global_defs",
        Irrelevant,
        "bfd_no_swap bfd_rt_priority bfd_cpu_affinity bfd_rlimit_rttime bfd_rlimit_rtime",
    ),
    (
        "global_defs",
        Irrelevant,
        "snmp_socket snmp_vs_stats_update_interval snmp_rs_stats_update_interval \
         dbus_service_name dbus_no_interface_name",
    ),
    (
        "global_defs",
        Irrelevant,
        "vrrp_netlink_cmd_rcv_bufs vrrp_netlink_cmd_rcv_bufs_force process_monitor_rcv_bufs",
    ),
    (
        "global_defs",
        Irrelevant,
        "vrrp_netlink_monitor_rcv_bufs vrrp_netlink_monitor_rcv_bufs_force",
    ),
    (
        "global_defs",
        Irrelevant,
        "process_monitor_rcv_bufs_force lvs_netlink_cmd_rcv_bufs",
    ),
    (
        "global_defs",
        Irrelevant,
        "lvs_netlink_cmd_rcv_bufs_force lvs_netlink_monitor_rcv_bufs",
    ),
    (
        "global_defs",
        Irrelevant,
        "lvs_netlink_monitor_rcv_bufs_force vrrp_rx_bufs_policy vrrp_rx_bufs_multiplier",
    ),
    // Details of email and FIFO notifications, whose main keywords already get a note.
    (
        "global_defs",
        Irrelevant,
        "notification_email_from smtp_helo_name smtp_connect_timeout no_email_faults \
         rs_init_notifies",
    ),
    (
        "global_defs",
        Irrelevant,
        "vrrp_notify_priority_changes fifo_write_vrrp_states_on_reload",
    ),
    // Master election and gratuitous ARP.
    (
        "global_defs",
        Irrelevant,
        "disable_local_igmp v3_checksum_as_v2 vrrp_mcast_group4 vrrp_mcast_group6",
    ),
    (
        "global_defs",
        Replaced(ANNOUNCEMENTS),
        "vrrp_garp_master_delay vrrp_garp_master_refresh vrrp_garp_extra_if vrrp_vmac_garp_intvl",
    ),
    (
        "global_defs",
        Replaced(ANNOUNCEMENTS),
        "vrrp_garp_master_refresh_repeat vrrp_garp_lower_prio_delay vrrp_garp_lower_prio_repeat",
    ),
    (
        "global_defs",
        Replaced(ANNOUNCEMENTS),
        "vrrp_garp_interval vrrp_gna_interval vrrp_garp_master_repeat",
    ),
    (
        "global_defs",
        Irrelevant,
        "vrrp_skip_check_adv_addr vrrp_lower_prio_no_advert vrrp_min_garp",
    ),
    (
        "global_defs",
        Irrelevant,
        "vrrp_higher_prio_send_advert vrrp_version vrrp_check_unicast_src",
    ),
    (
        "global_defs",
        Irrelevant,
        "log_unknown_vrids vrrp_owner_ignore_adverts vmac_prefix vmac_addr_prefix",
    ),
    // keepalived's own firewall rules, for the VRRP addresses and for marks that it sets itself.
    (
        "global_defs",
        Irrelevant,
        "vrrp_iptables vrrp_ipsets nftables nftables_priority nftables_ifindex nftables_counters",
    ),
    (
        "global_defs",
        Irrelevant,
        "nftables_ipvs nftables_ipvs_priority nftables_ipvs_start_fwmark",
    ),
    (
        "vrrp_sync_group",
        Irrelevant,
        "group global_tracking sync_group_tracking_weight notify_priority_changes",
    ),
    (
        "vrrp_sync_group",
        Read,
        "track_script track_interface track_process",
    ),
    (
        "vrrp_sync_group",
        Unsupported(TRACKING_NOTE),
        "track_file track_bfd",
    ),
    (
        "vrrp_sync_group",
        Read,
        "notify notify_master notify_backup notify_fault notify_stop",
    ),
    ("vrrp_sync_group", Read, "smtp_alert"),
    (
        "vrrp_instance",
        Read,
        "interface state priority virtual_ipaddress virtual_ipaddress_excluded unicast_src_ip",
    ),
    (
        "vrrp_instance",
        Read,
        "mcast_src_ip unicast_peer nopreempt preempt_delay track_script track_interface",
    ),
    (
        "vrrp_instance",
        Read,
        "virtual_router_id lvs_sync_daemon_interface strict_mode",
    ),
    (
        "vrrp_instance",
        Unsupported(TRACKING_NOTE),
        "track_file track_bfd",
    ),
    (
        "vrrp_instance",
        Read,
        "track_process virtual_routes virtual_rules advert_int down_timer_adverts",
    ),
    ("vrrp_instance", Unsupported(NETWORK), "vrf"),
    (
        "vrrp_instance",
        Read,
        "notify notify_master notify_backup notify_fault notify_stop",
    ),
    (
        "vrrp_instance",
        Unsupported("not supported. The `stopped` hooks run when a reload removes a service"),
        "notify_deleted",
    ),
    (
        "vrrp_instance",
        Unsupported(EVENTS),
        "notify_master_rx_lower_pri",
    ),
    (
        "vrrp_instance",
        Read,
        "smtp_alert preempt use_vmac use_vmac_addr",
    ),
    ("vrrp_instance", Unsupported(ACCEPT_MODE_NOTE), "no_accept"),
    (
        "vrrp_instance",
        Replaced(ANNOUNCEMENTS),
        "garp_master_delay garp_master_refresh garp_extra_if vmac_garp_intvl",
    ),
    (
        "vrrp_instance",
        Replaced(LINK_POLLING),
        "linkbeat_use_polling",
    ),
    (
        "vrrp_instance",
        Irrelevant,
        "vmac_xmit_base use_ipvlan unicast_fault_no_peer",
    ),
    (
        "vrrp_instance",
        Irrelevant,
        "check_unicast_src old_unicast_checksum native_ipv6 dont_track_primary mcast_dst_ip",
    ),
    (
        "vrrp_instance",
        Irrelevant,
        "track_src_ip unicast_ttl version no_virtual_ipaddress",
    ),
    (
        "vrrp_instance",
        Irrelevant,
        "promote_secondaries v3_checksum_as_v2 accept",
    ),
    (
        "vrrp_instance",
        Irrelevant,
        "skip_check_adv_addr debug notify_priority_changes",
    ),
    (
        "vrrp_instance",
        Replaced(ANNOUNCEMENTS),
        "garp_master_repeat garp_master_refresh_repeat",
    ),
    (
        "vrrp_instance",
        Replaced(ANNOUNCEMENTS),
        "garp_lower_prio_delay garp_lower_prio_repeat",
    ),
    (
        "vrrp_instance",
        Irrelevant,
        "timer_expired_backup thread_timer_expired",
    ),
    (
        "vrrp_instance",
        Irrelevant,
        "lower_prio_no_advert higher_prio_send_advert owner_ignore_adverts",
    ),
    (
        "vrrp_instance",
        Irrelevant,
        "kernel_rx_buf_size authentication auth_hmac",
    ),
    // A weight affects the election of the master, just as a failure does.
    (
        "vrrp_script",
        Read,
        "script interval timeout rise fall user weight",
    ),
    ("vrrp_script", Replaced(FIRST_SUCCESS), "init_fail"),
    (
        "vrrp_track_process",
        Read,
        "process param_match full_command quorum quorum_max weight delay fork_delay \
         terminate_delay",
    ),
    (
        "virtual_server",
        Read,
        "ip_family retry delay_before_retry connect_timeout delay_loop lb_algo lvs_sched ops",
    ),
    (
        "virtual_server",
        Read,
        "flag-1 flag-2 flag-3 sh-port sh-fallback mh-port mh-fallback lb_kind lvs_method",
    ),
    (
        "virtual_server",
        Read,
        "persistence_timeout persistence_granularity protocol virtualhost quorum weight",
    ),
    (
        "virtual_server",
        Read,
        "sorry_server sorry_server_lvs_method real_server hysteresis inhibit_on_failure smtp_alert",
    ),
    (
        "virtual_server",
        Unsupported(EVENTS),
        "quorum_up quorum_down",
    ),
    (
        "virtual_server",
        Unsupported("not supported; persistence uses the client's IP address"),
        "persistence_engine",
    ),
    // onemac always checks a server before it gets clients.
    (
        "virtual_server",
        Irrelevant,
        "alpha omega warmup sorry_server_inhibit ha_suspend hashed snmp_name",
    ),
    ("virtual_server", Irrelevant, "nat_mask"),
    (
        "real_server",
        Read,
        "weight lvs_method lb_kind uthreshold lthreshold retry delay_before_retry connect_timeout",
    ),
    (
        "real_server",
        Read,
        "delay_loop virtualhost HTTP_GET SSL_GET TCP_CHECK UDP_CHECK SMTP_CHECK DNS_CHECK \
         MISC_CHECK",
    ),
    (
        "real_server",
        Unsupported(NO_CHECK),
        "PING_CHECK BFD_CHECK FILE_CHECK",
    ),
    ("real_server", Unsupported(EVENTS), "notify_up notify_down"),
    ("real_server", Read, "inhibit_on_failure smtp_alert"),
    ("real_server", Irrelevant, "alpha warmup snmp_name"),
    // Keywords common to all checks, and to all checks that open a connection.
    ("check", Read, "retry delay_before_retry delay_loop"),
    ("check", Irrelevant, "warmup alpha log_all_failures"),
    (
        "connection",
        Read,
        "connect_ip connect_port connect_timeout",
    ),
    (
        "connection",
        Unsupported(CHECK_SOURCE_NOTE),
        "bindto bind_port bind_if fwmark",
    ),
    ("HTTP_GET", Read, "nb_get_retry virtualhost url sni_name"),
    (
        "HTTP_GET",
        Irrelevant,
        "http_protocol fast_recovery enable_sni tls_compliant",
    ),
    ("url", Read, "path status_code virtualhost regex digest"),
    (
        "url",
        Unsupported(BODY),
        "regex_no_match regex_options regex_min_offset regex_max_offset",
    ),
    ("url", Irrelevant, "regex_stack tls_compliant"),
    ("UDP_CHECK", Read, "payload require_reply"),
    (
        "UDP_CHECK",
        Unsupported("not supported; the length of the reply is not checked"),
        "min_reply_length max_reply_length",
    ),
    ("SMTP_CHECK", Read, "helo_name host"),
    ("DNS_CHECK", Read, "type name"),
    (
        "MISC_CHECK",
        Read,
        "misc_path misc_timeout misc_dynamic user",
    ),
];

/// Returns how a keyword is handled in these blocks, or `None` if none of them has that keyword.
pub(super) fn find(blocks: &[&str], keyword: &str) -> Option<Handling> {
    let mut rows = TABLE.iter().filter(|(block, ..)| blocks.contains(block));
    rows.find(|(.., keywords)| keywords.split(' ').any(|known| known == keyword))
        .map(|(_, handling, _)| *handling)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Blocks that are reported or ignored as a whole, so their contents are never read.
    const WHOLE: [&str; 11] = [
        "SSL",
        "bfd_instance",
        "garp_group",
        "track_file",
        "track_group",
        "vrrp_track_file",
        "authentication",
        "auth_hmac",
        "BFD_CHECK",
        "FILE_CHECK",
        "PING_CHECK",
    ];

    #[test]
    fn table_lists_each_keyword_exactly_once() {
        let list = include_str!("../../tests/keepalived.keywords");
        let mut known = Vec::new();
        for line in list.lines().filter(|line| !line.starts_with('#')) {
            let (block, keywords) = line.split_once(": ").unwrap();
            for keyword in keywords.split(' ') {
                known.push((block, keyword));
                let is_there = WHOLE.contains(&block) || find(&[block], keyword).is_some();
                assert!(is_there, "`{keyword}` of `{block}` is not in the table");
            }
        }
        let rows = TABLE
            .iter()
            .flat_map(|(block, _, keywords)| keywords.split(' ').map(move |k| (*block, k)));
        let mut rows: Vec<_> = rows.collect();
        for row in &rows {
            assert!(known.contains(row), "{row:?} is no keyword of keepalived");
        }
        let all = rows.len();
        rows.sort_unstable();
        rows.dedup();
        assert_eq!(rows.len(), all, "a keyword is there twice");
    }
}
