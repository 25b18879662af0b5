# A Docker registry that shares one address with its peer.
- hosts: all
  gather_facts: false
  vars:
    # The virtual address. It must be outside the DHCP range.
    address: 10.88.0.50/24
    peer: "{{ 'registry-1' if inventory_hostname == 'registry-0' else 'registry-0' }}"
  tasks:
    - name: Folder of keepalived's drop-ins
      ansible.builtin.file:
        path: /etc/systemd/system/keepalived.service.d
        state: directory

    - name: Configuration
      ansible.builtin.template:
        src: "{{ item.src }}"
        dest: "{{ item.dest }}"
      loop:
        - { src: registry.yml.j2, dest: /etc/docker/registry/config.yml }
        - { src: rsyncd.conf.j2, dest: /etc/rsyncd.conf }
        - { src: registry-sync.service.j2, dest: /etc/systemd/system/registry-sync.service }
        - { src: keepalived.conf.j2, dest: /etc/keepalived/keepalived.conf }
        - { src: handover.conf.j2, dest: /etc/systemd/system/keepalived.service.d/handover.conf }
      register: configuration

    - name: Services
      ansible.builtin.systemd:
        name: "{{ item }}"
        state: "{{ 'restarted' if configuration.changed else 'started' }}"
        enabled: true
        daemon_reload: true
      # Start keepalived last, so that only a fully synced host can take the address.
      loop: [docker-registry, rsync, registry-sync, keepalived]
