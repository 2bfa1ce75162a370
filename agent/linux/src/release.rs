//! Tells from a kernel's release number what it can do, including what distributions have
//! backported.
//!
//! Use this only for behaviour that cannot be probed, or to explain a probe that has failed.
//!
//! The test suite does not run the kernels of RHEL 9.6, Ubuntu 24.04 (6.8) and Debian 13 (6.12). On
//! each, a pair has passed one trial of drains and failovers, with flooding and in relay mode. The
//! trials used User Mode Linux with Debian 12's programs, mostly on a simulated clock, and the
//! first two kernels came from third parties' copies of their sources. All modules were built in,
//! so loading them is untested. The refusal to start on Linux 5.10, and a boot with
//! `ipv6.disable=1`, were also tried only outside the test suite.

use std::fs;
use std::sync::LazyLock;

/// A change in Linux that matters to onemac.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// The egress hook of nftables, with its `fwd` statement. The agent cannot run without it.
    EgressForwarding,
    /// Source NAT takes the port of a closed TCP connection when it needs one. Otherwise the port
    /// stays in use until conntrack forgets the connection.
    ClosedPortReuse,
    /// A CPU receives packets even while its `ksoftirqd` thread is waiting to run.
    PromptSoftirqs,
    /// A chain can be attached to an interface that does not exist yet.
    HooksWithoutInterface,
}

/// The release of a kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    /// The major and minor version, or `None` if they are unknown.
    version: Option<(u32, u32)>,
    vendor: Vendor,
}

/// Who has built a kernel. RHEL includes its rebuilds and CentOS Stream, which share its numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Vendor {
    /// RHEL 9's own kernel, whose release is `5.14.0-BUILD.UPDATE`.
    Rhel9 {
        build: u32,
        update: u32,
    },
    /// Any kernel for RHEL 8 or earlier.
    OlderRhel,
    /// Oracle's Unbreakable Enterprise Kernel, which does not have RHEL's backports.
    Uek,
    /// The original kernel of Ubuntu 22.04.
    Ubuntu2204,
    Other,
}

impl Release {
    /// Returns the release of the running kernel.
    pub fn running() -> Self {
        static RUNNING: LazyLock<Release> = LazyLock::new(|| {
            let read = |path| fs::read_to_string(path).unwrap_or_default();
            Release::parse(
                &read("/proc/sys/kernel/osrelease"),
                &read("/proc/sys/kernel/version"),
            )
        });
        *RUNNING
    }

    /// Parses the output of `uname -r` and of `uname -v`.
    pub fn parse(release: &str, build_info: &str) -> Self {
        let version = match leading_numbers(release)[..] {
            [major, minor, ..] => Some((major, minor)),
            _ => None,
        };
        let vendor = Vendor::recognise(release.trim(), build_info);
        Self { version, vendor }
    }

    /// Whether the kernel is known to have this feature.
    pub fn has(self, feature: Feature) -> bool {
        self.version >= Some(feature.first_version()) || self.vendor.has_backported(feature)
    }

    /// Says how to replace a kernel that is too old for the agent. Returns `None` if it is new
    /// enough, or if its version is unknown.
    pub fn upgrade_advice(self) -> Option<String> {
        let (major, minor) = self.version?;
        if self.has(Feature::EgressForwarding) {
            return None;
        }

        let advice = match self.vendor {
            Vendor::Rhel9 { .. } => "update to RHEL 9.3 or later (`dnf upgrade`) and reboot",
            Vendor::OlderRhel => "upgrade to RHEL 9.3 or later, or to a rebuild of it",
            Vendor::Uek => {
                "boot UEK 8, or the Red Hat Compatible Kernel of Oracle Linux 9.3 or later"
            }
            Vendor::Ubuntu2204 => {
                "on Ubuntu 22.04, install the HWE kernel (`apt install linux-generic-hwe-22.04`) \
                 and reboot"
            }
            Vendor::Other => "install Linux 5.17 or later",
        };
        Some(format!(
            "this kernel (Linux {major}.{minor}) is too old; {advice}"
        ))
    }
}

impl Feature {
    fn first_version(self) -> (u32, u32) {
        match self {
            Self::EgressForwarding => (5, 17),
            Self::ClosedPortReuse | Self::PromptSoftirqs => (6, 5),
            Self::HooksWithoutInterface => (6, 16),
        }
    }
}

impl Vendor {
    fn recognise(release: &str, build_info: &str) -> Self {
        // The distribution's tag is a part such as `el9`, `el9_6` or `el9uek`.
        let tag = release.split('.').find_map(|part| part.strip_prefix("el"));
        let rhel = tag.and_then(|tag| leading_numbers(tag).first().copied());

        if tag.is_some_and(|tag| tag.ends_with("uek")) {
            return Self::Uek;
        }
        if let (Some(9), Some(rest)) = (rhel, release.strip_prefix("5.14.0-")) {
            let mut numbers = leading_numbers(rest).into_iter();
            let build = numbers.next().unwrap_or(0);
            let update = numbers.next().unwrap_or(0);
            return Self::Rhel9 { build, update };
        }
        if matches!(rhel, Some(..=8)) {
            return Self::OlderRhel;
        }

        // Ubuntu 20.04 has the same kernel, marked as in `#101~20.04.1-Ubuntu`.
        let is_original_ubuntu = build_info.contains("-Ubuntu") && !build_info.contains('~');
        if release.starts_with("5.15.") && is_original_ubuntu {
            return Self::Ubuntu2204;
        }
        Self::Other
    }

    fn has_backported(self, feature: Feature) -> bool {
        const RHEL_9_2: u32 = 284;
        const RHEL_9_3: u32 = 362;

        let Self::Rhel9 { build, update } = self else {
            return false;
        };
        match feature {
            // RHEL 9.2 was released with the hook, and got `fwd` in an update.
            Feature::EgressForwarding => build >= RHEL_9_3 || (build == RHEL_9_2 && update >= 25),
            // This build of CentOS Stream preceded RHEL 9.3.
            Feature::ClosedPortReuse | Feature::PromptSoftirqs => build >= 338,
            Feature::HooksWithoutInterface => false,
        }
    }
}

/// Returns the numbers at the start of a text such as `6.1.0-40-amd64`, as far as dots separate them.
fn leading_numbers(text: &str) -> Vec<u32> {
    let end = text.find(|it: char| !it.is_ascii_digit() && it != '.');
    let numbers = text[..end.unwrap_or(text.len())].split('.');
    numbers.map_while(|number| number.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHANGES_OF_6_5: [Feature; 2] = [Feature::ClosedPortReuse, Feature::PromptSoftirqs];

    fn assert_has_changes_of_6_5(expected: bool, releases: &[&str]) {
        for release in releases {
            let found = CHANGES_OF_6_5.map(|feature| Release::parse(release, "").has(feature));
            assert_eq!(found, [expected; 2], "{release}");
        }
    }

    fn advice(release: &str, build_info: &str) -> Option<String> {
        Release::parse(release, build_info).upgrade_advice()
    }

    #[test]
    fn releases_are_compared_by_number() {
        assert_has_changes_of_6_5(false, &["5.19.17", "6.1.0-40-amd64\n", "6.4-rc1", ""]);
        assert_has_changes_of_6_5(true, &["6.5.0", "6.12.48+deb13-amd64\n", "7.0"]);
    }

    #[test]
    fn rhel_9_3_and_its_rebuilds_have_the_changes_of_6_5() {
        let releases = [
            "5.14.0-338.el9.x86_64",
            "5.14.0-362.8.1.el9_3.x86_64\n",
            "5.14.0-427.13.1.el9_4.0.1.aarch64+64k",
            "5.14.0-570.12.1.0.1.el9_6.x86_64+rt",
            "5.14.0-1001.el9.x86_64",
            "6.12.0-55.9.1.el10_0.x86_64",
        ];
        assert_has_changes_of_6_5(true, &releases);
    }

    #[test]
    fn earlier_rhel_lacks_the_changes_of_6_5() {
        let releases = [
            "4.18.0-553.el8_10.x86_64",
            "5.14.0-70.13.1.el9_0.x86_64",
            "5.14.0-284.400.1.el9_2.x86_64",
            "5.14.0-337.el9.x86_64",
        ];
        assert_has_changes_of_6_5(false, &releases);
    }

    #[test]
    fn similar_numbers_do_not_imply_backports() {
        let releases = [
            "5.15.0-400.171.5.el9uek.x86_64",
            "6.1.112-400.el9.elrepo.x86_64",
            "5.14.0-1054-oem",
            "5.14.21-150500.55.65-default",
        ];
        assert_has_changes_of_6_5(false, &releases);
    }

    #[test]
    fn old_kernels_get_their_distributions_advice() {
        for (release, build_info, expected) in [
            ("3.10.0-1160.el7.x86_64", "", "upgrade to RHEL 9.3"),
            ("4.18.0-553.el8_10.x86_64", "", "upgrade to RHEL 9.3"),
            ("5.14.0-70.13.1.el9_0.x86_64", "", "update to RHEL 9.3"),
            ("5.14.0-162.6.1.el9_1.x86_64", "", "update to RHEL 9.3"),
            ("5.14.0-284.11.1.el9_2.x86_64", "", "update to RHEL 9.3"),
            ("5.4.17-2136.330.7.1.el8uek.x86_64", "", "UEK 8"),
            ("5.15.0-206.153.7.el9uek.x86_64", "", "UEK 8"),
            ("5.15.0-91-generic", "#101-Ubuntu SMP", "HWE"),
            ("5.15.0-91-generic", "#101~20.04.1-Ubuntu SMP", "Linux 5.17"),
            ("5.10.0-33-amd64", "#1 SMP Debian 5.10.226-1", "Linux 5.17"),
            ("5.16.20", "", "Linux 5.17"),
        ] {
            let advice = advice(release, build_info).unwrap_or_default();
            assert!(advice.contains(expected), "{release}: {advice}");
        }
    }

    #[test]
    fn recent_and_unknown_kernels_are_not_called_too_old() {
        for release in [
            "5.14.0-284.25.1.el9_2.x86_64",
            "5.14.0-362.8.1.el9_3.x86_64",
            "5.17.0",
            "6.1.112-1.el8.elrepo.x86_64",
            "6.12.0-0.20.20.el9uek.x86_64",
            "",
        ] {
            assert_eq!(advice(release, ""), None, "{release}");
        }
    }
}
