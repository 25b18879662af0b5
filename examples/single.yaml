# The smallest cluster: one node, no engine, and an automatically selected backend. Useful for trying an image or an overlay.
name: single
image: base
nodes: 1
engine: none
