// Package stead runs a Stead cluster for a suite of tests, and resets it for each test. It calls the stead command.
package stead

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

// cleanUpTime is how long a cancelled command may take to undo its work.
const cleanUpTime = time.Minute

// Cluster is a cluster on this host.
type Cluster struct {
	Name string
	// Program is the path of the stead command. The default is $STEAD, or else "stead".
	Program string
	// selected is one of the lab's Kubernetes clusters, or empty.
	selected string
}

// selecting lists the commands that have the option --select.
var selecting = []string{
	"cluster wait", "env", "fault", "heal", "kubernetes kubeconfig", "kubernetes restore", "kubernetes token",
	"net connect", "net trace", "snapshot restore", "status",
}

// Select returns one of the Kubernetes clusters of this lab.
func (c *Cluster) Select(name string) *Cluster {
	return &Cluster{Name: c.Name, Program: c.Program, selected: name}
}

// run returns a command's standard output. The error has its standard error.
func run(ctx context.Context, environment []string, program string, arguments ...string) ([]byte, error) {
	var stderr bytes.Buffer
	command := exec.CommandContext(ctx, program, arguments...)
	command.Env = append(os.Environ(), environment...)
	command.Stderr = &stderr
	command.Cancel = func() error { return command.Process.Signal(syscall.SIGTERM) }
	command.WaitDelay = cleanUpTime
	stdout, err := command.Output()
	if err != nil {
		return stdout, fmt.Errorf("%s: %w\n%s", command, err, bytes.TrimSpace(stderr.Bytes()))
	}
	return stdout, nil
}

// Command runs stead with exactly these arguments, and returns its standard output.
func (c *Cluster) Command(ctx context.Context, arguments ...string) ([]byte, error) {
	program := c.Program
	if program == "" {
		program = os.Getenv("STEAD")
	}
	if program == "" {
		program = "stead"
	}
	sudo, err := usesSudo()
	if err != nil {
		return nil, err
	}
	if sudo {
		return run(ctx, nil, "sudo", sudoArguments(program, arguments)...)
	}
	return run(ctx, nil, program, arguments...)
}

// Stead runs a command, such as "snapshot create", with the cluster's name as its first argument. It decodes the
// command's JSON into result, unless that is nil.
func (c *Cluster) Stead(ctx context.Context, result any, command string, arguments ...string) error {
	words := append(strings.Fields(command), c.Name, "--json")
	if c.selected != "" && slices.Contains(selecting, command) {
		words = append(words, "--select", c.selected)
	}
	stdout, err := c.Command(ctx, append(words, arguments...)...)
	if err != nil || result == nil {
		return err
	}
	return json.Unmarshal(stdout, result)
}

// Exec runs a command on a node, and returns its standard output.
func (c *Cluster) Exec(ctx context.Context, node string, command ...string) (string, error) {
	stdout, err := c.Command(ctx, append([]string{"exec", "-T", c.Name, node, "--"}, command...)...)
	return string(stdout), err
}

// Environment returns the variables that point kubectl, incus or lxc at the cluster.
func (c *Cluster) Environment(ctx context.Context) (map[string]string, error) {
	var result struct{ Environment map[string]string }
	var options []string
	if sudo, _ := usesSudo(); sudo {
		directory, err := clientFiles.of(c.Name)
		if err != nil {
			return nil, err
		}
		options = []string{"--dir", filepath.Join(directory, c.selected)}
	}
	err := c.Stead(ctx, &result, "env", options...)
	return result.Environment, err
}

// Run runs a client, such as helm, on this host with [Cluster.Environment], and returns its standard output.
func (c *Cluster) Run(ctx context.Context, program string, arguments ...string) (string, error) {
	variables, err := c.Environment(ctx)
	if err != nil {
		return "", err
	}
	var environment []string
	for name, value := range variables {
		environment = append(environment, name+"="+value)
	}
	stdout, err := run(ctx, environment, program, arguments...)
	return string(stdout), err
}

// Address returns the HOST:PORT at which the cluster file publishes this port of a node.
func (c *Cluster) Address(ctx context.Context, port int) (string, error) {
	var status struct {
		Published []struct {
			Listen string
			Port   int
		}
	}
	if err := c.Stead(ctx, &status, "status"); err != nil {
		return "", err
	}
	for _, published := range status.Published {
		if published.Port == port {
			return published.Listen, nil
		}
	}
	return "", fmt.Errorf("cluster %s does not publish port %d", c.Name, port)
}

// Fault injects a fault, given the options of `stead fault`.
func (c *Cluster) Fault(ctx context.Context, options ...string) error {
	return c.Stead(ctx, nil, "fault", options...)
}

// Heal ends all faults, or those that the options of `stead heal` select.
func (c *Cluster) Heal(ctx context.Context, options ...string) error {
	return c.Stead(ctx, nil, "heal", options...)
}

// Wait waits until the nodes and workloads are ready, given the options of `stead cluster wait`.
func (c *Cluster) Wait(ctx context.Context, options ...string) error {
	return c.Stead(ctx, nil, "cluster wait", options...)
}

// Delete deletes the cluster and its data, if it exists.
func (c *Cluster) Delete(ctx context.Context) error {
	if err := c.Stead(ctx, nil, "down", "--if-exists", "--volumes"); err != nil {
		return err
	}
	return clientFiles.remove(c.Name)
}
