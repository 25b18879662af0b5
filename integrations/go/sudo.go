package stead

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
)

// ownVariables are read by this package, and not by stead.
var ownVariables = []string{"STEAD_SUDO", "STEAD_KEEP_FAILED"}

func booleanVariable(name string) (bool, error) {
	switch setting := os.Getenv(name); setting {
	case "", "0", "false":
		return false, nil
	case "1", "true":
		return true, nil
	default:
		return false, fmt.Errorf("%s must be `true` or `false`, in lowercase, not %q", name, setting)
	}
}

// usesSudo reports whether stead must be run through sudo.
func usesSudo() (bool, error) {
	wanted, err := booleanVariable("STEAD_SUDO")
	return wanted && os.Geteuid() != 0, err
}

// sudoArguments returns the arguments with which sudo runs a program. sudo has its own PATH, and drops the other
// variables unless it is asked to keep them.
func sudoArguments(program string, arguments []string) []string {
	words := []string{"--non-interactive"}
	var names []string
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "STEAD_") && !slices.Contains(ownVariables, name) {
			names = append(names, name)
		}
	}
	if names != nil {
		words = append(words, "--preserve-env="+strings.Join(names, ","))
	}
	if path, err := exec.LookPath(program); err == nil {
		program = path
	}
	return append(append(words, "--", program), arguments...)
}

// clientFiles has a private directory for each cluster's client files, because this user cannot read root's.
var clientFiles = directories{paths: map[string]string{}}

type directories struct {
	lock  sync.Mutex
	paths map[string]string
}

func (d *directories) of(cluster string) (string, error) {
	d.lock.Lock()
	defer d.lock.Unlock()
	if d.paths[cluster] == "" {
		path, err := os.MkdirTemp("", "stead-client-")
		if err != nil {
			return "", err
		}
		d.paths[cluster] = path
	}
	return filepath.Abs(d.paths[cluster])
}

func (d *directories) remove(cluster string) error {
	d.lock.Lock()
	defer d.lock.Unlock()
	defer delete(d.paths, cluster)
	// An empty path is ignored.
	return os.RemoveAll(d.paths[cluster])
}
