# Forwards host ports to nodes: HOST_ADDRESS:HOST_PORT:NODE:NODE_PORT. Port 0 chooses a free port (`stead status`
# shows it); write IPv6 addresses in brackets. `any` forwards to any node that accepts the connection.
name: published
image: base
nodes: 2
engine: none
services:
  - name: hello
    command: [/usr/bin/perl, -MIO::Socket::INET, -e, "$s = IO::Socket::INET->new(LocalPort => 8080, Listen => 5, ReuseAddr => 1) or die; while ($c = $s->accept) { print $c \"hello\\n\"; close $c }"]
    ready: { tcp_port: 8080 }
publish:
  - "127.0.0.1:18080:node1:8080"
  - "[::1]:0:node2:8080"
  - "127.0.0.1:0:any:8080"
