//! Checks that the drop-in for scripts keeps up with the systemd unit.
//! `test-env/release-tests/migration` tests it under a booted systemd.

const UNIT: &str = include_str!("../../examples/systemd/onemac.service");
const DROP_IN: &str = include_str!("../../examples/systemd/scripts.conf");

fn keys(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| Some(line.split_once('=')?.0))
}

#[test]
fn drop_in_lifts_every_restriction_of_the_unit() {
    let sandbox: Vec<&str> = keys(UNIT)
        .skip_while(|key| *key != "CapabilityBoundingSet")
        .collect();
    assert!(sandbox.len() > 20);
    // A private keyring is the default of every system service.
    for key in sandbox
        .into_iter()
        .filter(|key| !["KeyringMode", "WantedBy"].contains(key))
    {
        assert!(
            keys(DROP_IN).any(|lifted| lifted == key),
            "scripts.conf does not lift {key}"
        );
    }
    let (name, value) = onemac_checks::UNRESTRICTED;
    assert!(DROP_IN.contains(&format!("\nEnvironment={name}={value}\n")));
}
