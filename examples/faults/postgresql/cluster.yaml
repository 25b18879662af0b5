name: postgresql
image: postgresql
nodes: 1
machine: { persistent_root: true, disks: [{ name: data, size: 1GiB, role: data }] }
services:
  - name: postgresql
    command: [sh, -c, "echo host all all all trust >>/etc/postgresql/17/main/pg_hba.conf;
      exec pg_ctlcluster 17 main start --foreground -o '-h* --recovery_init_sync_method=syncfs'"]
