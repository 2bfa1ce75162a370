//! Keeps sysctl files open for the check that runs every second, because opening one costs several
//! times as much as reading it.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use onemac_rules::sysctl::Sysctl;

use super::sysctl::read_value;

/// Open sysctl files, keyed by their path relative to `/proc/sys`.
#[derive(Debug, Default)]
pub(super) struct SysctlCache(BTreeMap<String, File>);

impl SysctlCache {
    /// Returns whether all of these settings are known to be in effect. If not, closes the cached
    /// files, because those of a removed or renamed interface can no longer be read.
    pub(super) fn all_satisfied<'a>(
        &mut self,
        settings: impl IntoIterator<Item = &'a Sysctl>,
    ) -> bool {
        let are_met = settings
            .into_iter()
            .all(|setting| self.is_met(setting) == Some(true));
        if !are_met {
            self.0.clear();
        }
        are_met
    }

    fn is_met(&mut self, setting: &Sysctl) -> Option<bool> {
        let Some(own) = self.read(&setting.path) else {
            return Some(setting.optional && !Path::new("/proc/sys").join(&setting.path).exists());
        };

        let all = match &setting.combined_with {
            Some(all) => Some(self.read(all)?),
            None => None,
        };
        Some(setting.is_met(own, all))
    }

    fn read(&mut self, path: &str) -> Option<u32> {
        if !self.0.contains_key(path) {
            let file = File::open(Path::new("/proc/sys").join(path)).ok()?;
            self.0.insert(path.into(), file);
        }
        read_value(self.0.get(path)?).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use onemac_testkit::Netns;
    use onemac_testkit::command::run;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn cached_files_detect_value_changes_and_interface_renames() {
        let follow = || {
            follow_settings();
            Ok(())
        };
        Netns::new().unwrap().within(follow).unwrap();
    }

    fn follow_settings() {
        let path = |device: &str| format!("net/ipv4/conf/{device}/arp_ignore");
        let set =
            |device, value| fs::write(Path::new("/proc/sys").join(path(device)), value).unwrap();
        let ip = |words: &str| run("ip", &words.split(' ').collect::<Vec<_>>()).unwrap();
        let wanted = Sysctl {
            path: path("a"),
            value: 1,
            accepted: &[1],
            or_more: false,
            combined_with: Some(path("all")),
            optional: false,
            reason: "",
        };
        let mut open = SysctlCache::default();
        assert!(
            !open.all_satisfied([&wanted]),
            "the interface does not exist yet"
        );
        assert!(open.all_satisfied([&Sysctl {
            optional: true,
            ..wanted.clone()
        }]));
        set("default", "0");
        ip("link add name a type veth peer name b");
        for (own, all, is_met) in [
            ("1", "0", true),
            ("0", "0", false),
            ("1", "0", true),
            ("1", "2", false),
        ] {
            set("a", own);
            set("all", all);
            assert_eq!(open.all_satisfied([&wanted]), is_met, "{own}, {all}");
        }
        set("all", "0");
        assert!(open.all_satisfied([&wanted]));
        ip("link set dev a name c");
        ip("link set dev b name a");
        assert!(
            !open.all_satisfied([&wanted]),
            "the open file is another device's"
        );
        set("a", "1");
        assert!(open.all_satisfied([&wanted]));
    }
}
