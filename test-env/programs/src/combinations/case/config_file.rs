//! Turns choices into a config file.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, ensure};
use onemac_test_env::{LAB_LEASE, addr};
use serde_json::{Value, json};

use super::factors::Choices;
use super::service_entry::ServiceEntry;
use crate::site::addresses::{GOSSIP_PORT, IpVersion, Network, with_prefix};

pub fn document(choices: &Choices) -> Result<Value> {
    let vips = vips(choices)?;
    let mut document = json!({
        "cluster": "lab",
        "secret_file": "secret.key",
        "slices": choices.get("slices").parse::<u32>()?,
        "timing": timing(choices),
        "hosts": hosts(choices)?,
        "services": services(choices, &vips),
    });

    if choices.is("form", "vips") {
        document["vips"] = vips.iter().map(|vip| vip_entry(*vip)).collect();
    }

    for (key, default) in [
        ("link", "unicast"),
        ("affinity", "client"),
        ("partition", "serve"),
        ("xdp", "off"),
    ] {
        if !choices.is(key, default) {
            document[key] = json!(choices.get(key));
        }
    }

    if choices.is("mac", "fixed") {
        document["mac"] = json!(addr::cluster_mac(choices.get("link")));
    }
    if choices.is("router", "on") {
        document["router"] = json!(true);
    }
    match choices.get("monitoring") {
        "metrics" => document["metrics"] = json!({ "listen": "127.0.0.1:9946" }),
        "on-event" => document["on_event"] = json!(["/bin/true"]),
        _ => {}
    }
    Ok(document)
}

/// Prints one line for each top-level key, host and service. The values are JSON, which is YAML.
pub fn to_yaml(document: &Value) -> String {
    let mut text = String::new();
    for (key, value) in document.as_object().into_iter().flatten() {
        match value.as_array() {
            Some(entries) if entries.iter().all(Value::is_object) => {
                text += &format!("{key}:\n");
                text.extend(entries.iter().map(|entry| format!("  - {entry}\n")));
            }
            _ => text += &format!("{key}: {value}\n"),
        }
    }
    text
}

fn vips(choices: &Choices) -> Result<Vec<IpAddr>> {
    let stack = choices.get("stack");
    let family = match choices.get("family") {
        "stack" => stack,
        family => family,
    };
    ensure!(
        stack.contains(family),
        "`family={family}` needs it in `stack` too"
    );

    let mut vips = Vec::new();
    for version in IpVersion::list(family) {
        vips.push(Network::Lan.address(version, 53));
        match choices.get("vips") {
            "two" => vips.push(Network::Lan.address(version, 54)),
            "other-subnet" => vips.push(Network::OtherSubnet.address(version, 53)),
            _ => {}
        }
    }
    Ok(vips)
}

fn vip_entry(vip: IpAddr) -> String {
    if vip == Network::OtherSubnet.address(IpVersion::of(vip), 53) {
        with_prefix(vip)
    } else {
        vip.to_string()
    }
}

/// Slow heartbeats and a long lease make the results independent of the machine's load.
fn timing(choices: &Choices) -> Value {
    let mut timing = json!({
        "heartbeat": "400ms",
        "lease": format!("{}s", LAB_LEASE.as_secs()),
        "stop_timeout": "1s",
    });

    if choices.is("timeouts", "long") {
        timing["drain_timeout"] = json!("24h");
        timing["reset_after"] = json!("8s");
    }
    timing
}

fn hosts(choices: &Choices) -> Result<Vec<Value>> {
    let count: u8 = choices.get("hosts").parse()?;
    let version = IpVersion::list(choices.get("stack"))[0];
    let network = match choices.get("gossip") {
        "eth0" => Network::Lan,
        _ => Network::Behind,
    };

    let host = |number: u8| {
        let mut host = json!({
            "name": format!("h{number}"),
            "gossip": SocketAddr::new(network.host(version, number), GOSSIP_PORT),
            "interface": "eth0",
        });

        match choices.get("weights") {
            "uneven" => host["weight"] = json!(number),
            "zero" if number == count => host["weight"] = json!(0),
            _ => {}
        }
        if choices.is("change_with", "reload") {
            host["accept_apply"] = json!(false);
        }
        host
    };
    Ok((1..=count).map(host).collect())
}

fn services(choices: &Choices, vips: &[IpAddr]) -> Vec<Value> {
    let entry = |name| {
        ServiceEntry {
            name,
            choices,
            cluster_vips: vips,
        }
        .build()
    };

    let mut services = vec![entry("a")];
    if choices.is("b", "on") {
        services.push(entry("b"));
    }

    match choices.get("default") {
        "implicit" => {}
        "listed" => services.push(json!({ "name": "default" })),
        "single" => services.push(json!({ "name": "default", "mode": "single" })),
        "follows" => services.push(json!({ "name": "default", "follows": "a" })),
        track => services.push(json!({ "name": "default", "track": track })),
    }
    services
}
