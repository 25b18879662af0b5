name: postgresql
extends: base
base: { debian: { packages: [postgresql] } }
