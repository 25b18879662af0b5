# shellcheck shell=bash
# Makes a network namespace the host's gateway and name server. www.example.test resolves to a server there that sends
# "hello" on port 80. The namespace has no route to any cluster, so replies arrive only through NAT.
ip netns add internet
ip link add wan up type veth peer name wan netns internet
ip address add 192.0.2.2/24 dev wan
ip -n internet -batch - <<END
link set lo up
link set wan up
address add 192.0.2.1/24 dev wan
address add 198.51.100.1/32 dev lo
END
ip route replace default via 192.0.2.1
serve() { systemd-run --quiet --property NetworkNamespacePath=/run/netns/internet "$@"; }
serve --service-type=forking dnsmasq --conf-file=/dev/null --pid-file= --no-resolv --address=/www.example.test/198.51.100.1 --local=/test/
serve socat TCP-LISTEN:80,fork,reuseaddr 'EXEC:echo hello'
echo 'nameserver 198.51.100.1' >/etc/resolv.conf
