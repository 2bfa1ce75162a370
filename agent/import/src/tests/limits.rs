//! Tests that input beyond the limits is refused.

use super::*;

#[test]
fn refuses_oversized_input() {
    let ranges = "10.0.0.0/20 80\n".repeat(100);
    for (text, reason) in [
        (
            "x {\n".repeat(33),
            "f:33: blocks are nested more than 32 levels",
        ),
        (
            format!("~SEQ(i, 1, 4000000000) {}\n", "x".repeat(8000)),
            "more than 32 MiB",
        ),
        (
            format!("$A=x\n~SEQ(i, 1, 1000) {}\n", "y".repeat(8000)),
            "or 4 MiB",
        ),
        (
            format!("$A=${{A}}\n${{A}} {}\n", "x".repeat(8000)),
            "f:2: expanding the parameters",
        ),
        (
            "vrrp_instance a\n".repeat(257),
            "f:257: a node has more than 256 VRRP instances",
        ),
        (
            format!("virtual_server_group g {{\n{ranges}}}\nvirtual_server group g\n"),
            "virtual and real servers",
        ),
    ] {
        let error = faults(keepalived, &text);
        assert!(
            error.contains(reason) && error.lines().count() == 1,
            "{reason}: {error:.200}"
        );
    }
    assert!(faults(ipvsadm, &"\n".repeat(200_001)).contains("more than 200000 lines"));
}
