# Runs the agent on one host; start it on each. docs/how-to/containers.md explains the settings.
services:
  onemac:
    image: localhost/onemac:0.13.0
    network_mode: host
    init: true
    restart: unless-stopped
    cap_add: [NET_ADMIN, NET_RAW, IPC_LOCK, SYS_NICE]
    # The agent changes sysctls in /proc/sys/net, which Docker and its AppArmor profile otherwise forbid.
    security_opt: [systempaths=unconfined, apparmor=unconfined]
    volumes:
      # Mount the directory and not the file, so that `onemac apply` can replace the config.
      - /etc/onemac:/etc/onemac
      # This keeps the agent's state off the disk, and keeps a drain when the container is replaced.
      - /run/onemac:/run/onemac
    # A stopping agent waits up to timing.stop_timeout (30 seconds by default) for its connections to close.
    stop_grace_period: 11m
    healthcheck:
      test: [CMD, onemac, status, --check]
      interval: 10s
