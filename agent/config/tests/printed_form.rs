//! Keys added after 0.2.0 do not change the printed form of a config that does not use them.
//!
//! Hosts compare a digest of the printed form, and the run directory stores it, so any difference
//! would split a cluster during an upgrade or prevent a rollback.

#![allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

use crate::common::{TWO_HOSTS, accept};

fn with_vips(vips: &str) -> String {
    TWO_HOSTS.replace("[192.0.2.53]", vips)
}

/// The second file is what release 0.2.0 stored in its run directory for the first.
#[test]
fn config_without_new_keys_prints_as_in_0_2_0() {
    let printed = accept(include_str!("released/written.yaml")).to_yaml();
    assert_eq!(printed, include_str!("released/stored-by-0.2.0.yaml"));
}

#[test]
fn host_prefix_prints_as_no_prefix() {
    let bare = accept(&with_vips("[192.0.2.53, '2001:db8::53']"));
    let prefixed = accept(&with_vips("[192.0.2.53/32, '2001:db8::53/128']"));
    assert_eq!(prefixed, bare);
    assert_eq!(
        prefixed
            .vips
            .iter()
            .map(|vip| prefixed.prefix_length(*vip))
            .collect::<Vec<_>>(),
        [32, 128]
    );
}

#[test]
fn prefix_length_is_kept_beside_the_address() {
    let bare = accept(&with_vips("[10.9.0.1, 10.9.1.255, '2001:db8::53']"));
    let config = accept(&with_vips("[10.9.0.1/24, 10.9.1.255/31, 2001:db8::53/64]"));
    assert_eq!((&config.vips, config.mac), (&bare.vips, bare.mac));
    assert_eq!(
        config
            .vips
            .iter()
            .map(|vip| config.prefix_length(*vip))
            .collect::<Vec<_>>(),
        [24, 31, 64]
    );
    assert!(
        config
            .to_yaml()
            .contains("\nvips: [10.9.0.1/24, 10.9.1.255/31, \"2001:db8::53/64\"]\n")
    );
}

#[test]
fn client_certificate_is_printed() {
    let keys = "client_cert: client.pem, client_key: /etc/ssl/client.key";
    let service =
        format!("services: [{{ name: web, ports: [443], check: {{ type: https, {keys} }} }}]\n");
    let printed = accept(&format!("{TWO_HOSTS}{service}")).to_yaml();
    assert!(printed.contains(keys), "{printed}");
}

#[test]
fn accept_apply_is_printed_only_when_false() {
    let with = |value: &str| {
        accept(&TWO_HOSTS.replace("name: ns2,", &format!("name: ns2, accept_apply: {value},")))
    };
    assert_eq!(with("true").to_yaml(), accept(TWO_HOSTS).to_yaml());
    assert_eq!(
        with("false")
            .hosts
            .iter()
            .map(|host| host.accept_apply)
            .collect::<Vec<_>>(),
        [true, false]
    );
    assert!(
        with("false")
            .to_yaml()
            .ends_with("    weight: 1\n    accept_apply: false\n")
    );
}

#[test]
fn stop_timeout_defaults_to_a_changed_drain_timeout_and_is_printed_only_if_it_differs() {
    for (keys, seconds, printed) in [
        ("lease: 1s", 30, false),
        ("stop_timeout: 30s, reset_after: 5s", 30, false),
        ("drain_timeout: 2m", 120, false),
        ("drain_timeout: 2m, stop_timeout: 30s", 30, true),
    ] {
        let config = accept(&format!("{TWO_HOSTS}timing: {{ {keys} }}\n"));
        assert_eq!(config.timing.stop_timeout().as_secs(), seconds, "{keys}");
        assert_eq!(config.to_yaml().contains("stop_timeout"), printed, "{keys}");
        assert!(!config.to_yaml().contains("reset_after"), "{keys}");
    }
}
