//! Checks our implementation of the kernel's hash against slices computed by a real kernel
//! (`vectors/jhash.txt`, `vectors/affinity.txt`).

use onemac_rules::Affinity;

fn number(text: &str) -> u32 {
    match text.strip_prefix("0x") {
        Some(hex) => u32::from_str_radix(hex, 16).unwrap(),
        None => text.parse().unwrap(),
    }
}

#[test]
fn matches_kernel_hash() {
    let lines: Vec<&str> = include_str!("../vectors/jhash.txt")
        .lines()
        .filter(|l| !l.starts_with('#'))
        .collect();
    assert_eq!(lines.len(), 132);
    for line in lines {
        let f: Vec<&str> = line.split_whitespace().collect();
        let predicted =
            Affinity::Client.slice_of(f[2].parse().unwrap(), None, number(f[1]), number(f[0]));
        assert_eq!(predicted, number(f[3]), "{line}");
    }
}

#[test]
fn matches_kernel_hash_for_all_affinities() {
    let lines: Vec<&str> = include_str!("../vectors/affinity.txt")
        .lines()
        .filter(|l| !l.starts_with('#'))
        .collect();
    assert_eq!(lines.len(), 432);
    for line in lines {
        let f: Vec<&str> = line.split_whitespace().collect();
        let affinity = match f[2] {
            "client" => Affinity::Client,
            "network" => Affinity::Network,
            "client-port" => Affinity::ClientPort,
            other => panic!("no such affinity: {other}"),
        };
        let (client, port) = (f[3].parse().unwrap(), f[4].parse().unwrap());
        let predicted = affinity.slice_of(client, Some(port), number(f[1]), number(f[0]));
        assert_eq!(predicted, number(f[5]), "{line}");
    }
}

#[test]
fn portless_packets_hash_by_full_address() {
    for client in ["198.51.100.7", "2001:db8::7"] {
        let client = client.parse().unwrap();
        let by_address = Affinity::Client.slice_of(client, None, 1024, 7);
        assert_eq!(
            Affinity::ClientPort.slice_of(client, None, 1024, 7),
            by_address
        );
        assert_ne!(
            Affinity::ClientPort.slice_of(client, Some(4000), 1024, 7),
            by_address
        );
    }
}
