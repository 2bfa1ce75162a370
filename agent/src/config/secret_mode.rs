//! Decides which permissions the secret file may have.

use std::path::Path;

use crate::util::container;

/// Returns whether a secret file with this mode is protected well enough.
pub fn is_acceptable(path: &Path, mode: u32) -> bool {
    let path = path.canonicalize().unwrap_or_else(|_| path.into());
    mode & forbidden_bits(&path, container::is_application_container()) == 0
}

fn forbidden_bits(path: &Path, in_container: bool) -> u32 {
    if in_container && (path.starts_with("/run/secrets") || path.starts_with("/var/run/secrets")) {
        // Docker and Podman mount secrets with mode 0444, and Kubernetes with 0644. Only the
        // container sees the mount.
        0o033
    } else if path.starts_with("/run/credentials") {
        // systemd may grant access with an ACL, which appears as the group's read bit.
        0o037
    } else {
        0o077
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mounted_secrets_may_be_readable_by_others() {
        for (path, in_container, mode, expected) in [
            ("/etc/onemac/secret.key", false, 0o600, true),
            ("/etc/onemac/secret.key", true, 0o644, false),
            ("/run/secrets/onemac", true, 0o444, true),
            ("/var/run/secrets/onemac/..data/key", true, 0o644, true),
            ("/run/secrets/onemac", true, 0o666, false),
            ("/run/secrets/onemac", false, 0o444, false),
            ("/run/secrets-old/onemac", true, 0o444, false),
            ("/run/credentials/onemac.service/secret", false, 0o440, true),
            (
                "/run/credentials/onemac.service/secret",
                false,
                0o444,
                false,
            ),
        ] {
            assert_eq!(
                mode & forbidden_bits(Path::new(path), in_container) == 0,
                expected,
                "{path} {mode:o}"
            );
        }
    }
}
