# Installs onemac on Debian or Ubuntu, and keeps its config file up to date. See docs/how-to/ansible.md.

- name: Take removed hosts out of the cluster
  hosts: web_removed
  become: true
  gather_facts: false
  ignore_unreachable: true
  tasks:
    - name: Hand over the clients, and delete the package, the config file and the secret
      ansible.builtin.apt:
        name: onemac
        state: absent
        purge: true

- name: Set up onemac
  hosts: web
  become: true
  gather_facts: false
  tasks:
    - name: Copy the package
      ansible.builtin.copy:
        src: onemac.deb
        dest: /var/cache/onemac.deb
        mode: "0644"

    # An upgrade restarts the agent in place, without interrupting clients.
    - name: Install the package
      ansible.builtin.apt:
        deb: /var/cache/onemac.deb
        allow_downgrade: true

    - name: Install the secret
      ansible.builtin.copy:
        content: "{{ onemac_secret }}\n"
        dest: /etc/onemac/secret.key
        mode: "0600"
        # Leave an existing secret alone, because changing it takes several steps.
        force: false
      no_log: true

    - name: Install the config file
      ansible.builtin.template:
        src: cluster.yaml.j2
        dest: /etc/onemac/cluster.yaml
        mode: "0644"
        validate: /usr/sbin/onemac check %s
      register: config

    - name: Start the agent
      ansible.builtin.systemd:
        name: onemac
        enabled: true
        state: started

    # Unlike `systemctl reload`, this command prints why a file is refused.
    # Unlike a handler, a task keeps failing on later runs until that is resolved.
    - name: Reload the agent
      ansible.builtin.command: /usr/sbin/onemac reload
      changed_when: config.changed
