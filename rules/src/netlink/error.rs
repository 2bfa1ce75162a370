//! Errors from requests to the kernel, with advice on how to fix them.

use std::io;

use nix::errno::Errno;
use onemac_linux::release::Release;

use super::Difference;

/// A failed operation. Describes what was attempted, on which object, and what to do next.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The netlink socket cannot be opened.
    #[error(
        "cannot open a netfilter netlink socket: {0}; the kernel needs CONFIG_NETFILTER_NETLINK \
         (module nfnetlink)"
    )]
    Open(#[source] io::Error),
    /// A socket option cannot be set.
    #[error("cannot set {option} on the netfilter netlink socket: {errno}")]
    SocketOption {
        /// Name of the option.
        option: &'static str,
        /// The error returned by the kernel.
        errno: Errno,
    },
    /// The process lacks a required privilege.
    #[error(
        "cannot {what}: not permitted; run as root or with CAP_NET_ADMIN in this network \
         namespace (some kernels also forbid rules that rewrite packets in an unprivileged \
         container, such as LXC's; use a privileged one with nesting there)"
    )]
    NotPermitted {
        /// The operation that failed.
        what: String,
    },
    /// The service interface does not exist.
    #[error("there is no interface \"{device}\"; set `interface` of this host to an existing one")]
    NoInterface {
        /// Name of the interface.
        device: String,
    },
    /// The service interface is down, so lease renewal frames cannot be sent on it.
    #[error(
        "cannot renew the lease: interface \"{device}\" is down; run `ip link set {device} up`"
    )]
    InterfaceDown {
        /// Name of the interface.
        device: String,
    },
    /// The lease written by the last renewal is no longer in the kernel.
    #[error(
        "another program has removed the lease from the nftables rules, perhaps by loading a \
         saved ruleset"
    )]
    LeaseRemoved,
    /// The kernel does not support the hook, expression or set type.
    #[error("cannot {what}: {errno}; {needs}")]
    Unsupported {
        /// The operation that failed.
        what: String,
        /// The error returned by the kernel.
        errno: Errno,
        /// The required kernel feature.
        needs: &'static str,
    },
    /// The kernel predates a feature that the rules need.
    #[error("cannot {what}: {errno}; {advice}")]
    KernelTooOld {
        /// The operation that failed.
        what: String,
        /// The error returned by the kernel.
        errno: Errno,
        /// How to get a newer kernel.
        advice: String,
    },
    /// The kernel rejected a step of the transaction, so none of the transaction was applied.
    #[error("cannot {what}: {errno}; nothing was changed; {advice}")]
    Rejected {
        /// The first step that was rejected.
        what: String,
        /// The error returned by the kernel.
        errno: Errno,
        /// Advice for the user.
        advice: &'static str,
    },
    /// The request cannot be sent.
    #[error("cannot send \"{what}\" to the kernel: {source}")]
    Send {
        /// Description of the request.
        what: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The transaction does not fit into the largest send buffer that this process may have.
    #[error(
        "cannot {what}: the transaction has {bytes} bytes, which is more than the socket's send \
         buffer holds; run `sysctl -w net.core.wmem_max={}`, on the container's host if this is a \
         container",
        bytes.next_power_of_two()
    )]
    TooLarge {
        /// The operation that failed.
        what: String,
        /// Size of the transaction.
        bytes: usize,
    },
    /// The reply cannot be received.
    #[error("cannot receive the kernel's reply to \"{what}\": {source}")]
    Receive {
        /// Description of the request.
        what: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The replies overflowed the receive buffer.
    #[error(
        "the kernel's replies to \"{what}\" were lost, so the result is unknown; the rules must \
         be verified"
    )]
    RepliesLost {
        /// Description of the request.
        what: String,
    },
    /// The kernel did not reply.
    #[error("the kernel did not reply to \"{what}\", so the result is unknown")]
    NoReply {
        /// Description of the request.
        what: String,
    },
    /// The kernel's reply could not be parsed.
    #[error(
        "cannot parse the kernel's reply to \"{what}\"; libnftnl may be too old for this kernel"
    )]
    MalformedReply {
        /// Description of the request.
        what: String,
    },
    /// Other processes are changing the ruleset faster than it can be read.
    #[error(
        "the nftables ruleset changed while it was being read, {attempts} times in a row; find \
         the program that changes it with `nft monitor`"
    )]
    ConcurrentModification {
        /// Number of attempts.
        attempts: u32,
    },
    /// The kernel accepted the ruleset, but the rules read back differ from it.
    #[error(
        "the nftables rules differ from those that were just installed: {}; another program may \
         manage tables with the same name (`nft monitor` shows which)",
        summarize(differences)
    )]
    VerificationFailed {
        /// All differences.
        differences: Vec<Difference>,
    },
    /// The change refers to a service that is not installed.
    #[error(
        "cannot change the slices of service \"{service}\", which has no rules installed; the \
         rules must be reinstalled"
    )]
    ServiceNotInstalled {
        /// Name of the service.
        service: String,
    },
    /// A set that was to be read does not exist.
    #[error("cannot read the set \"{name}\", which is not installed")]
    SetNotInstalled {
        /// Name of the set.
        name: String,
    },
    /// A name that cannot be passed to the kernel.
    #[error("\"{name}\" is not a valid nftables name: it contains a zero byte or is too long")]
    BadName {
        /// The invalid name.
        name: String,
    },
}

impl Error {
    /// Replaces the advice if the kernel has refused the rules and is too old for them, because no
    /// module would help. Use it only for the first installation: a kernel that has passed that has
    /// backports, whatever its number.
    #[must_use]
    pub fn considering(self, release: Release) -> Self {
        match (self, release.upgrade_advice()) {
            (
                Self::Unsupported { what, errno, .. } | Self::Rejected { what, errno, .. },
                Some(advice),
            ) if !matches!(errno, Errno::EBUSY | Errno::ENOMEM) => Self::KernelTooOld {
                what,
                errno,
                advice,
            },
            (error, _) => error,
        }
    }
}

fn summarize(differences: &[Difference]) -> String {
    match differences {
        [] => "no difference".into(),
        [one] => one.to_string(),
        [one, rest @ ..] => format!("{one} (and {} more)", rest.len()),
    }
}

/// The kind of object that a step operates on. Used to choose the right advice for an errno.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Object {
    Batch,
    Table,
    Set,
    Elements,
    Chain,
    EgressChain,
    InetChain,
    ChainContents,
    Rules,
    InetRules,
    Conntrack,
}

/// Builds the error for a step that the kernel rejected.
pub(crate) fn from_errno(object: Object, what: String, errno: Errno) -> Error {
    if errno == Errno::EPERM {
        return Error::NotPermitted { what };
    }

    match missing_feature(object, errno) {
        Some(needs) => Error::Unsupported { what, errno, needs },
        None => Error::Rejected {
            what,
            errno,
            advice: advice(object, errno),
        },
    }
}

/// Describes the kernel feature whose absence this error indicates, if any.
fn missing_feature(object: Object, errno: Errno) -> Option<&'static str> {
    let is_missing = matches!(
        errno,
        Errno::EOPNOTSUPP | Errno::ENOENT | Errno::EAFNOSUPPORT
    );

    let needs = match (object, errno) {
        (Object::Batch, Errno::EOPNOTSUPP | Errno::EINVAL) => {
            "the kernel needs nf_tables (module nf_tables)"
        }
        (Object::Table, Errno::EOPNOTSUPP | Errno::EAFNOSUPPORT) => {
            "the kernel needs the netdev and inet families of nf_tables (CONFIG_NF_TABLES_NETDEV, \
             CONFIG_NF_TABLES_INET)"
        }
        (Object::Chain, _) if is_missing => {
            "the kernel needs nf_tables on ingress (CONFIG_NF_TABLES_NETDEV, \
             CONFIG_NETFILTER_INGRESS)"
        }
        (Object::EgressChain, _) if is_missing => {
            "the kernel needs nf_tables on egress (CONFIG_NETFILTER_EGRESS)"
        }
        (Object::Conntrack, Errno::EINVAL | Errno::EOPNOTSUPP) => {
            "the kernel needs conntrack with netlink (CONFIG_NF_CT_NETLINK, module \
             nf_conntrack_netlink)"
        }
        (Object::InetChain, _) if is_missing => {
            "the kernel needs nf_tables for IPv4, IPv6 and ARP (CONFIG_NF_TABLES_INET, \
             CONFIG_NF_TABLES_ARP), and the module nft_chain_nat for a NAT chain"
        }
        (Object::InetRules, Errno::EOPNOTSUPP | Errno::ENOENT) => {
            "this rule needs the module nft_fib_inet, nft_ct (conntrack), nft_nat, nft_masq, \
             nft_dup_ipv4 or nft_dup_ipv6; load it with `modprobe`, or reboot if the kernel \
             package was upgraded"
        }
        // The kernel reports an expression whose module it cannot load as ENOENT.
        (Object::Rules, Errno::EOPNOTSUPP | Errno::ENOENT) => {
            "this rule needs one of the modules nft_hash, nft_numgen, nft_limit, nft_fwd_netdev, \
             nft_dup_netdev or nft_fib_netdev; load it with `modprobe`, or reboot \
             if the kernel package was upgraded"
        }
        _ => return None,
    };
    Some(needs)
}

fn advice(object: Object, errno: Errno) -> &'static str {
    match (object, errno) {
        (_, Errno::EBUSY) => "another program owns it; try again, or stop that program",
        (Object::Elements | Object::ChainContents | Object::Set, Errno::ENOENT) => {
            "another program has changed the tables, so they must be reinstalled"
        }
        (_, Errno::ENOMEM) => "the kernel is out of memory: try again",
        (Object::Elements, Errno::ENFILE) => "the set is full, so the tables must be reinstalled",
        _ => "this is unexpected; please report it together with the kernel version",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(object: Object, errno: Errno, release: &str) -> String {
        let error = from_errno(object, "do this".into(), errno);
        error.considering(Release::parse(release, "")).to_string()
    }

    #[test]
    fn old_kernel_is_not_told_to_load_modules() {
        for (object, errno) in [
            (Object::EgressChain, Errno::EOPNOTSUPP),
            (Object::Rules, Errno::EOPNOTSUPP),
            (Object::InetRules, Errno::ENOENT),
            (Object::Set, Errno::EINVAL),
        ] {
            let text = message(object, errno, "5.14.0-284.11.1.el9_2.x86_64");
            assert!(text.starts_with("cannot do this: "), "{text}");
            assert!(text.contains("RHEL 9.3"), "{text}");
            assert!(!text.contains("module"), "{text}");
        }
    }

    #[test]
    fn other_causes_are_not_blamed_on_the_kernels_age() {
        for (errno, release, expected) in [
            (Errno::ENOENT, "5.14.0-570.32.1.el9_6.x86_64", "modprobe"),
            (Errno::EPERM, "4.18.0-553.el8_10.x86_64", "CAP_NET_ADMIN"),
            (Errno::EBUSY, "4.18.0-553.el8_10.x86_64", "another program"),
        ] {
            let text = message(Object::Rules, errno, release);
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn kernel_errors_include_advice() {
        for (object, errno, expected) in [
            (Object::Batch, Errno::EPERM, "CAP_NET_ADMIN"),
            (Object::Batch, Errno::EOPNOTSUPP, "module nf_tables"),
            (Object::Table, Errno::EOPNOTSUPP, "CONFIG_NF_TABLES_NETDEV"),
            (
                Object::Table,
                Errno::EAFNOSUPPORT,
                "CONFIG_NF_TABLES_NETDEV",
            ),
            (Object::Chain, Errno::ENOENT, "on ingress"),
            (Object::Chain, Errno::EBUSY, "another program"),
            (Object::EgressChain, Errno::EOPNOTSUPP, "on egress"),
            (
                Object::InetChain,
                Errno::EOPNOTSUPP,
                "CONFIG_NF_TABLES_INET",
            ),
            (Object::InetRules, Errno::ENOENT, "conntrack"),
            (Object::Conntrack, Errno::EINVAL, "nf_conntrack_netlink"),
            (Object::Rules, Errno::EOPNOTSUPP, "nft_fwd_netdev"),
            (Object::Rules, Errno::ENOENT, "modprobe"),
            (Object::ChainContents, Errno::ENOENT, "must be reinstalled"),
            (Object::Elements, Errno::ENOENT, "must be reinstalled"),
            (Object::Elements, Errno::ENFILE, "set is full"),
            (Object::Set, Errno::ERANGE, "report"),
        ] {
            let text = from_errno(object, "do this".into(), errno).to_string();
            assert!(
                text.starts_with("cannot do this: ") && text.contains(expected),
                "{object:?} {errno}: {text}"
            );
        }
    }
}
