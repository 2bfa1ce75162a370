//! Our copy of the kernel's hash against slices that a kernel computed (`vectors/jhash.txt`, `vectors/affinity.txt`).

use onemac_rules::Affinity;

fn number(text: &str) -> u32 {
    match text.strip_prefix("0x") {
        Some(hex) => u32::from_str_radix(hex, 16).unwrap(),
        None => text.parse().unwrap(),
    }
}

#[test]
fn agrees_with_the_kernel() {
    let lines: Vec<&str> =
        include_str!("../vectors/jhash.txt").lines().filter(|l| !l.starts_with('#')).collect();
    assert_eq!(lines.len(), 132);
    for line in lines {
        let f: Vec<&str> = line.split_whitespace().collect();
        let predicted = Affinity::Client.slice_of(f[2].parse().unwrap(), None, number(f[1]), number(f[0]));
        assert_eq!(predicted, number(f[3]), "{line}");
    }
}

#[test]
fn agrees_with_the_kernel_whatever_decides() {
    let lines: Vec<&str> =
        include_str!("../vectors/affinity.txt").lines().filter(|l| !l.starts_with('#')).collect();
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
fn what_has_no_port_goes_by_the_whole_address() {
    for client in ["198.51.100.7", "2001:db8::7"] {
        let client = client.parse().unwrap();
        let by_address = Affinity::Client.slice_of(client, None, 1024, 7);
        assert_eq!(Affinity::ClientPort.slice_of(client, None, 1024, 7), by_address);
        assert_ne!(Affinity::ClientPort.slice_of(client, Some(4000), 1024, 7), by_address);
    }
}
