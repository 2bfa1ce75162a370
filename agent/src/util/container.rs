//! Detects whether the agent runs in a container, where missing privileges have different remedies
//! than on a host.

use std::path::Path;
use std::{env, fs};

use nix::sys::statvfs::{FsFlags, statvfs};

/// How to make the network sysctls writable.
pub const WRITABLE_SYSCTLS: &str = "make /proc/sys/net writable: \
    use `--security-opt unmask=/proc/sys` with Podman, \
     `--security-opt systempaths=unconfined` with Docker, a privileged container on Kubernetes, \
     or ReadWritePaths=/proc/sys/net in a systemd unit";

/// What the process runs in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Environment {
    Host,
    /// A container of Docker, Podman or Kubernetes.
    Container,
    /// A user namespace, as in an unprivileged LXC container. Its root cannot exceed resource
    /// limits.
    Unprivileged,
}

impl Environment {
    pub fn detect() -> Self {
        if is_in_user_namespace() {
            Self::Unprivileged
        } else if is_application_container() {
            Self::Container
        } else {
            Self::Host
        }
    }

    /// Returns how to let the agent lock its memory.
    pub fn memory_lock_advice(self) -> &'static str {
        match self {
            Self::Host => {
                "run the agent as root, or set LimitMEMLOCK=infinity in its systemd unit (`ulimit \
                 -l unlimited` in a shell)"
            }
            Self::Container => "start the container with `--cap-add IPC_LOCK`",
            Self::Unprivileged => {
                "raise the container's limit on its host; for LXC, set `lxc.prlimit.memlock` to \
                 `unlimited`"
            }
        }
    }

    /// Returns how to give the agent real-time priority.
    pub fn priority_advice(self) -> &'static str {
        match self {
            Self::Host => "start the agent through its systemd unit, or as root",
            Self::Container => {
                "start the container with `--cap-add SYS_NICE`, or use a longer `timing.lease`"
            }
            Self::Unprivileged => {
                "raise the container's limit on its host (for LXC, set `lxc.prlimit.rtprio` to 2), \
                 or use a longer `timing.lease`"
            }
        }
    }
}

/// The initial user namespace maps all user IDs to themselves.
fn is_in_user_namespace() -> bool {
    fs::read_to_string("/proc/self/uid_map")
        .is_ok_and(|map| !map.split_whitespace().eq(["0", "0", "4294967295"]))
}

/// Returns whether this is a container that runs one application, as opposed to one that boots
/// systemd.
pub fn is_application_container() -> bool {
    let has_marker_file = ["/.dockerenv", "/run/.containerenv"]
        .iter()
        .any(|file| Path::new(file).exists());
    let has_marker_variable = ["container", "KUBERNETES_SERVICE_HOST"]
        .iter()
        .any(|name| env::var_os(name).is_some());

    (has_marker_file || has_marker_variable) && !Path::new("/run/systemd/system").exists()
}

/// Returns whether this process is a container's main process, whose children are killed when it
/// exits. With `--init`, it is the child of process 1.
pub fn is_main_process() -> bool {
    (std::process::id() == 1 || std::os::unix::process::parent_id() == 1)
        && is_application_container()
}

/// Returns whether the network sysctls are mounted read-only, which is the default in containers.
pub fn sysctls_are_read_only() -> bool {
    statvfs("/proc/sys/net").is_ok_and(|mount| mount.flags().contains(FsFlags::ST_RDONLY))
}
