package stead

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
)

// results is the directory for support bundles.
const results = "stead.results"

var unsafeInFileName = regexp.MustCompile(`[^A-Za-z0-9_.-]+`)

// Option makes the resets of a suite faster.
type Option int

const (
	// Memory includes the nodes' memory in the snapshot. It needs the qemu or firecracker backend.
	Memory Option = iota + 1
	// PrepareNext resets a second cluster while a test runs. The tests alternate between two copies of the snapshot.
	PrepareNext
)

// Suite is a cluster, and a snapshot of it with the same name.
type Suite struct {
	cluster Cluster
	claim   net.Listener
	options []Option
	// copies are the clusters of [PrepareNext]. The next test gets the first.
	copies [2]*Cluster
	// current is the cluster that tests get without [PrepareNext].
	current *Cluster
	// spare takes the place of a kept cluster.
	spare *Cluster
	// kept, unless it is nil, is the cluster of the first failure. It runs until the suite starts again.
	kept        *Cluster
	keepsFailed bool
	// prepared, unless it is nil, receives the result of that cluster's reset.
	prepared chan error
	// inUse is held from a reset until the end of its test.
	inUse sync.Mutex
	// user is the name of the test that holds inUse.
	user atomic.Pointer[string]
}

// Start creates a cluster with a name of its own from a cluster file. It calls setup, which may be nil, and takes a
// snapshot of the result. Call it in TestMain, and [Suite.Close] afterwards.
func Start(ctx context.Context, file string, setup func(*Cluster) error, options ...Option) (*Suite, error) {
	file, err := filepath.Abs(file)
	if err != nil {
		return nil, err
	}
	keeps, err := booleanVariable("STEAD_KEEP_FAILED")
	if err != nil {
		return nil, err
	}
	suite := &Suite{options: options, keepsFailed: keeps}
	if err := suite.claimName(file); err != nil {
		return nil, err
	}
	suite.copies = [2]*Cluster{{Name: suite.cluster.Name + "a"}, {Name: suite.cluster.Name + "b"}}
	suite.current = &suite.cluster
	suite.spare = &Cluster{Name: suite.cluster.Name + "c"}
	if err := suite.prepare(ctx, file, setup); err != nil {
		return nil, errors.Join(err, errors.New(suite.reportFailure(&suite.cluster, "setup")), suite.Close())
	}
	return suite, nil
}

// claimName chooses a name that no running suite has. A later suite gets it again, and deletes what a killed one left.
func (s *Suite) claimName(file string) (err error) {
	digest := sha256.Sum256(fmt.Appendf(nil, "%d %s", os.Getuid(), file))
	for number := 1; ; number++ {
		s.cluster.Name = fmt.Sprintf("gotest-%x-%d", digest[:4], number)
		s.claim, err = net.Listen("unix", "@stead-"+s.cluster.Name)
		if !errors.Is(err, syscall.EADDRINUSE) {
			return err
		}
	}
}

func (s *Suite) prepare(ctx context.Context, file string, setup func(*Cluster) error) error {
	cluster := &s.cluster
	if err := s.remove(ctx); err != nil {
		return err
	}
	if _, err := cluster.Command(ctx, "up", file, "--name", cluster.Name, "--for-test"); err != nil {
		return err
	}
	if setup != nil {
		if err := setup(cluster); err != nil {
			return err
		}
	}
	if err := cluster.Wait(ctx); err != nil {
		return err
	}
	flag := "--no-restart"
	if slices.Contains(s.options, Memory) {
		flag = "--memory"
	}
	if err := cluster.Stead(ctx, nil, "snapshot create", cluster.Name, flag); err != nil {
		return err
	}
	if slices.Contains(s.options, PrepareNext) {
		s.prepareNext()
		return cluster.Delete(ctx)
	}
	return nil
}

func (s *Suite) restore(ctx context.Context, cluster *Cluster) error {
	// The copies belong to one suite, so they may share its keys.
	if err := cluster.Stead(ctx, nil, "snapshot restore", s.cluster.Name, "--keep-keys"); err != nil {
		return err
	}
	return cluster.Wait(ctx)
}

// prepareNext begins to reset the copy that no test uses.
func (s *Suite) prepareNext() {
	slices.Reverse(s.copies[:])
	cluster := s.copies[0]
	result := make(chan error, 1)
	s.prepared = result
	go func() { result <- s.restore(context.Background(), cluster) }()
}

// take returns the cluster for a test, even if its reset has failed.
func (s *Suite) take(ctx context.Context) (*Cluster, error) {
	if s.prepared == nil {
		return s.current, s.restore(ctx, s.current)
	}
	defer s.prepareNext()
	return s.copies[0], <-s.prepared
}

// Reset returns the cluster without faults, with the disks that it had after the set-up, and ready. If the test fails,
// a support bundle is written to stead.results.
//
// Another call waits until the test has ended, so a parallel test must call t.Parallel first.
func (s *Suite) Reset(t testing.TB) *Cluster {
	t.Helper()
	name := t.Name()
	if user := s.user.Load(); user != nil && strings.HasPrefix(name+"/", *user+"/") {
		t.Fatalf("%s already uses the cluster; call Reset either in a test or in its subtests, and only once", *user)
	}
	s.inUse.Lock()
	s.user.Store(&name)
	cluster, err := s.take(t.Context())
	t.Cleanup(func() {
		defer s.inUse.Unlock()
		defer s.user.Store(nil)
		if t.Failed() {
			t.Log(s.reportFailure(cluster, name))
		}
	})
	if err != nil {
		t.Fatal(err)
	}
	return cluster
}

// reportFailure writes a support bundle, keeps the cluster if that is wanted, and returns lines for the log.
func (s *Suite) reportFailure(cluster *Cluster, title string) string {
	report := cluster.reportBundle(title)
	if s.kept != nil || !s.keepsFailed {
		return report
	}
	if _, err := cluster.Command(context.Background(), "status", cluster.Name); err != nil {
		return report
	}
	s.kept = cluster
	for _, place := range []**Cluster{&s.current, &s.copies[0], &s.copies[1]} {
		if *place == cluster {
			*place = s.spare
		}
	}
	return fmt.Sprintf("%s\nkept cluster %s; delete it with `stead down %[2]s`", report, cluster.Name)
}

// Close deletes the snapshot, and all clusters except one that STEAD_KEEP_FAILED=true has kept.
func (s *Suite) Close() error {
	return errors.Join(s.remove(context.Background()), s.claim.Close())
}

func (s *Suite) remove(ctx context.Context) error {
	if s.prepared != nil {
		<-s.prepared
		s.prepared = nil
	}
	var failures []error
	for _, cluster := range []*Cluster{&s.cluster, s.copies[0], s.copies[1], s.spare} {
		if cluster != s.kept {
			failures = append(failures, cluster.Delete(ctx))
		}
	}
	if err := errors.Join(failures...); err != nil {
		return err
	}
	type snapshot struct{ Name string }
	var snapshots []snapshot
	listing, err := s.cluster.Command(ctx, "snapshot", "ls", "--json")
	if err == nil {
		err = json.Unmarshal(listing, &snapshots)
	}
	if err != nil || !slices.Contains(snapshots, snapshot{s.cluster.Name}) {
		return err
	}
	return s.cluster.Stead(ctx, nil, "snapshot rm")
}

// reportBundle writes a support bundle, and returns a line for the log.
func (c *Cluster) reportBundle(title string) string {
	digest := sha256.Sum256([]byte(title))
	name := fmt.Sprintf("%.100s-%x.tar.gz", unsafeInFileName.ReplaceAllString(title, "-"), digest[:4])
	file := filepath.Join(results, name)
	if err := c.SaveBundle(context.Background(), file); err != nil {
		return fmt.Sprint("no support bundle: ", err)
	}
	return "support bundle: " + file
}

// SaveBundle writes a support bundle, and replaces the file if it exists.
func (c *Cluster) SaveBundle(ctx context.Context, file string) error {
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		return err
	}
	if err := os.Remove(file); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return c.Stead(ctx, nil, "cluster support-bundle", "--output", file)
}
