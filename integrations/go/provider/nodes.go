package provider

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"

	"sigs.k8s.io/e2e-framework/support"
)

var _ support.E2EClusterProviderWithLifeCycle = (*Provider)(nil)

// ListNode returns the Kubernetes nodes. Their Role is "control-plane" or "worker", and their State is the phase that
// `stead status` shows, such as "running" or "stopped".
func (p *Provider) ListNode(ctx context.Context, arguments ...string) ([]support.Node, error) {
	nodes, err := p.allNodes(ctx, arguments...)
	return slices.DeleteFunc(nodes, func(node support.Node) bool { return node.Role == "" }), err
}

// allNodes includes routers and testers, which have no Role.
func (p *Provider) allNodes(ctx context.Context, arguments ...string) ([]support.Node, error) {
	var status struct {
		Nodes []struct {
			Name      string
			Phase     string
			Addresses []string
			Engine    struct{ Part string }
		}
	}
	if err := p.Stead(ctx, &status, "status", arguments...); err != nil {
		return nil, err
	}
	var nodes []support.Node
	for _, line := range status.Nodes {
		node := support.Node{Name: line.Name, Role: line.Engine.Part, Cluster: p.Name, State: line.Phase}
		if len(line.Addresses) > 0 {
			node.IP = net.ParseIP(line.Addresses[0])
		}
		nodes = append(nodes, node)
	}
	return nodes, nil
}

// StartNode starts a stopped node, given further options of `stead node start`.
func (p *Provider) StartNode(ctx context.Context, node *support.Node, arguments ...string) error {
	return p.Stead(ctx, nil, "node start", slices.Concat(arguments, []string{"--", node.Name})...)
}

// StopNode shuts a node down without draining it. The argument "--kill" cuts its power instead.
func (p *Provider) StopNode(ctx context.Context, node *support.Node, arguments ...string) error {
	return p.Stead(ctx, nil, "node stop", slices.Concat(arguments, []string{"--", node.Name})...)
}

// AddNode adds a worker, and fills in node. Stead numbers its nodes, so the Name must be empty or the next one.
func (p *Provider) AddNode(ctx context.Context, node *support.Node, arguments ...string) error {
	// k3d calls a worker an agent.
	if !slices.Contains([]string{"", "worker", "agent"}, node.Role) {
		return fmt.Errorf("cannot add a node with the role %q; only workers can be added", node.Role)
	}
	group, err := p.groupOf(ctx, node.Name)
	if err != nil {
		return err
	}
	next := group.name(group.size + 1)
	if node.Name != "" && node.Name != next {
		return fmt.Errorf("cannot add %s, because the next node is %s; leave Name empty", node.Name, next)
	}
	if err := p.scale(ctx, group, group.size+1, arguments); err != nil {
		return err
	}
	nodes, err := p.ListNode(ctx)
	for _, added := range nodes {
		if added.Name == next {
			*node = added
		}
	}
	return err
}

// RemoveNode drains a node, and deletes it with its disks. It must be the node with the highest number.
func (p *Provider) RemoveNode(ctx context.Context, node *support.Node, arguments ...string) error {
	group, err := p.groupOf(ctx, node.Name)
	if err != nil {
		return err
	}
	if last := group.name(group.size); node.Name != last {
		return fmt.Errorf("cannot remove %q, because only the last node can be removed, which is %s", node.Name, last)
	}
	return p.scale(ctx, group, group.size-1, arguments)
}

// group is the nodes of one role in the cluster file, which are named after it.
type group struct {
	role string
	size int
	// isOnly is set if the cluster has no other nodes. Its file may then have a plain count instead of roles.
	isOnly bool
}

func (g group) name(number int) string {
	return g.role + strconv.Itoa(number)
}

// groupOf returns the group to which a name belongs. For an empty name, that is the group of the last Kubernetes node.
func (p *Provider) groupOf(ctx context.Context, name string) (group, error) {
	nodes, err := p.allNodes(ctx)
	if err != nil {
		return group{}, err
	}
	for _, node := range slices.Backward(nodes) {
		if name == "" && node.Role != "" {
			name = node.Name
		}
	}
	found := group{role: strings.TrimRight(name, "0123456789")}
	for slices.ContainsFunc(nodes, func(node support.Node) bool { return node.Name == found.name(found.size+1) }) {
		found.size++
	}
	if found.size == 0 {
		return found, fmt.Errorf("cluster %s has no numbered nodes like %q; to add a node, leave Name empty", p.Name, name)
	}
	found.isOnly = found.size == len(nodes)
	return found, nil
}

func (p *Provider) scale(ctx context.Context, scaled group, size int, arguments []string) error {
	words := []string{strconv.Itoa(size)}
	if !scaled.isOnly {
		words = append(words, "--role", scaled.role)
	}
	return p.Stead(ctx, nil, "cluster scale", append(words, arguments...)...)
}
