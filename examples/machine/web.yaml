# A standalone VM. Run it with `stead machine run -d --spec examples/machine/web.yaml`. Paths are relative to this file.
name: web
image: base
cpus: 1
memory: 512MiB            # or a percentage of the host's memory, such as 25%
keep: web.raw             # the root disk, which persists changes to the image
keep_size: 4GiB           # sparse
publish: ["8080:80"]      # forwards 127.0.0.1:8080 to port 80 of the machine
