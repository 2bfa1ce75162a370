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

/// Returns the CPU time of this thread in clock ticks, which other load does not inflate.
fn cpu_ticks() -> u64 {
    const USER_TIME_AFTER_NAME: usize = 11;

    let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
    let (_, fields) = stat.rsplit_once(") ").unwrap();
    let ticks = fields.split(' ').nth(USER_TIME_AFTER_NAME).unwrap();
    ticks.parse().unwrap()
}

/// Returns the address of the real server with this number.
fn server_address(number: u16) -> String {
    let [high, low] = number.to_be_bytes();
    format!("10.{high}.{low}.1")
}

/// `import` gets the number of real servers of one virtual server.
fn assert_linear(import: impl Fn(u16)) {
    let [small, large] = [2_000, 32_000].map(|servers| {
        let before = cpu_ticks();
        import(servers);
        cpu_ticks() - before + 1
    });

    // Linear growth gives a factor of 16, and quadratic growth one of 256.
    assert!(large < 48 * small, "{small} and {large} ticks");
}

#[test]
fn keepalived_time_is_linear_in_the_real_servers() {
    assert_linear(|servers| {
        let mut text = "virtual_server 192.0.2.80 80 {\nprotocol TCP\n".to_owned();
        for address in (0..servers).map(server_address) {
            text += &format!("real_server {address} 80 {{\nTCP_CHECK {{\n}}\n}}\n");
        }
        keepalived(&(text + "}\n")).unwrap();
    });
}

#[test]
fn ipvsadm_time_is_linear_in_the_real_servers() {
    assert_linear(|servers| {
        let mut text = "-A -t 192.0.2.80:80\n".to_owned();
        for address in (0..servers).map(server_address) {
            text += &format!("-a -t 192.0.2.80:80 -r {address}\n");
        }
        ipvsadm(&text).unwrap();
    });
}
