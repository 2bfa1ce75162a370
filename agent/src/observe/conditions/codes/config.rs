//! Codes for the configuration, the secret and software versions.

codes! {
    CONFIG_MISMATCH "config-mismatch" ["definition"]
        { delay: Short, effect: Harmless, nature: Cause, detection: Fast }
        "Hosts have different configurations"
        "Hosts with different configurations could divide the clients differently, so only one \
         group of them serves. A configuration that was activated more recently with `onemac \
         apply` or `onemac reload` takes precedence. The warning lists the keys that differ."
        "Run `onemac apply` on a host that has the correct config file. If that is refused, \
         follow its advice. A restart with that file would skip its safety checks.";

    HOST_NOT_IN_CONFIG "host-not-in-config" ["definition"]
        { delay: Short, effect: Harmless, nature: Cause, detection: Fast }
        "A running host is not in the configuration"
        "An agent with this cluster's name and secret is running on a host that this host's \
         configuration does not list."
        "Add the host to the config file and run `onemac apply`, or stop its agent.";

    CONFIG_PENDING "config-pending" ["definition waits"]
        { delay: Long, effect: Harmless, nature: Cause, detection: Fast }
        "A new configuration is not active yet"
        "A new configuration becomes active only when every running host has loaded it. Until \
         then, the cluster keeps serving with the old one."
        "Copy the config file to the remaining hosts and run `onemac reload` on them, or run \
         `onemac apply` on a host that has the new file.";

    CONFIG_FILE_CHANGED "config-file-changed" []
        { delay: Never, effect: Note, nature: Cause, detection: Fast }
        "The config file differs from the running configuration"
        "The config file was edited, damaged or removed after the agent loaded it. Clients are not \
         affected yet. After the next reboot, the agent would use the changed file, or fail to \
         start if the file is invalid."
        "Run `onemac check` to validate the file, and `onemac apply` to activate it on all hosts. \
         Otherwise undo the edit.";

    RELOAD_REFUSED "reload-refused" []
        { delay: None, effect: Harmless, nature: Cause, detection: Fast }
        "A restart has not put the changed config file into effect"
        "After `systemctl restart` or a crash, the agent resumes with the active configuration and \
         then reloads the config file. That reload was refused, so the previous configuration is \
         still active. After the next reboot, the agent would use the file, or fail to start if \
         the file is invalid."
        "Run `onemac reload`, which prints the reason. Fix the cause or undo the edit, and reload \
         again.";

    CONFIG_ADVICE "config-advice" []
        { delay: Never, effect: Note, nature: Cause, detection: Fast }
        "The configuration is valid but risky"
        "The configuration has a gap that can affect clients during a failure, such as a service \
         without a health check."
        "Follow the advice in the note. `onemac check` prints the same notes.";

    DUPLICATE_HOST_NAME "duplicate-host-name" ["holds back"]
        { delay: Hold, effect: MayFail, nature: Cause, detection: Fast }
        "Two machines use the same host name"
        "Another agent is sending heartbeats with this host's name. Both would serve the same \
         clients, so this host does not serve."
        "Give each machine a unique hostname or `--host` value, and restart the renamed agent.";

    SECRET_MISMATCH "secret-mismatch" ["wrong secret"]
        { delay: Short, effect: MayFail, nature: Cause, detection: Fast }
        "Hosts have different secrets"
        "Messages from a configured host fail authentication, so the two hosts cannot form a \
         cluster. A host waits while a host with the other secret is serving."
        "Copy the correct secret file to the host that has the wrong one, and run `systemctl \
         restart onemac` on it. To change the secret of a running cluster, use `onemac keygen \
         --add FILE`.";

    SECRET_ROTATION "secret-rotation" ["secret"]
        { delay: Long, effect: Harmless, nature: Cause, detection: Fast }
        "A secret rotation is in progress"
        "At least one host accepts two secrets. Clients are not affected, but the old secret stays \
         valid until the rotation is finished."
        "Follow the next step that the warning gives. The last step is to run `onemac keygen \
         --drop FILE`, copy the file to every host and reload them.";

    SECRET_REUSED "secret-reused" ["secret copied"]
        { delay: None, effect: Harmless, nature: Cause, detection: Fast }
        "Another cluster uses the same secret"
        "A cluster with a different name on the same segment has this cluster's secret. This host \
         ignores its messages."
        "Give each cluster its own secret with `onemac keygen`.";

    SLOW_RULESET_UPDATE "slow-ruleset-update" ["slow update"]
        { delay: None, effect: Harmless, nature: Cause, detection: Fast }
        "The agent's own nftables update has stalled it"
        "Whenever a rule is added, as in a handover or a reload, Linux before 6.12.66 validates the \
         rules of each service once for every port or range that leads to them, and also the rules \
         of all other programs. It runs nothing else on that CPU meanwhile. This has held up the \
         agent for so long that its lease was at risk. If the lease expires, the host stops \
         serving, and may stall again each time it rejoins. The warning ends five minutes after the \
         last stall."
        "List fewer services or separate ports (one wide range costs as much as one port), lower \
         `slices`, remove large rulesets of other programs, raise `timing.lease`, or install a \
         kernel that validates each chain only once (6.12.66, or 6.19 and later).";

    SCRIPT_REFUSED "script-refused" []
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "A script is refused, because another user can change it"
        "A check, hook or load signal would run as root, but a user other than root can change or \
         replace one of its files. The agent does not run it. A check keeps its last result \
         meanwhile, so a server that fails goes unnoticed, and it counts as failed if it has none. \
         If no host is healthy, such a host still serves, unless that is a role check. A hook fails \
         when it is due."
        "Read the script, and run the `chown` or `chmod` that the warning gives, or set the \
         command's `user`. The warning ends within a few seconds.";

    MIXED_VERSIONS "mixed-versions" []
        { delay: Never, effect: Note, nature: Cause, detection: Fast }
        "Some hosts run an older release"
        "A rolling upgrade is in progress. The hosts work together, but features of the newer \
         protocol are not used with the older hosts."
        "Upgrade the package on the remaining hosts and run `onemac restart` on each. Existing \
         connections are kept.";

    PROTOCOL_MISMATCH "protocol-mismatch" ["other protocol"]
        { delay: Short, effect: MayFail, nature: Cause, detection: Fast }
        "Hosts use incompatible protocol versions"
        "The hosts run releases that cannot form one cluster, so only the hosts of one release \
         serve."
        "Upgrade all hosts to the same release. Clients can be interrupted when the upgraded \
         hosts take over, at the latest when the last old host stops.";

    MESSAGES_UNDECODABLE "messages-undecodable" ["unreadable messages"]
        { delay: Short, effect: MayFail, nature: Cause, detection: Fast }
        "Messages from another host cannot be decoded"
        "Messages passed authentication, but their format is unknown to this release."
        "Run the same version of onemac on all hosts.";
}
