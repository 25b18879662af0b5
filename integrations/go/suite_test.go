// These tests run on a real cluster. Stead's own tests provide the cluster file, and expect one test to fail.
package stead_test

import (
	"context"
	"io"
	"log"
	"net"
	"os"
	"strings"
	"testing"

	stead "stead/integrations/go"
)

var suite *stead.Suite

func TestMain(m *testing.M) {
	var options []stead.Option
	if os.Getenv("PREPARE_NEXT") == "true" {
		options = append(options, stead.PrepareNext)
	}
	var err error
	suite, err = stead.Start(context.Background(), "cluster.yaml", func(cluster *stead.Cluster) error {
		_, err := cluster.Exec(context.Background(), "node1", "sh", "-c", "echo installed >>/root/state")
		return err
	}, options...)
	if err != nil {
		log.Fatal(err)
	}
	code := m.Run()
	if err := suite.Close(); err != nil {
		log.Fatal(err)
	}
	os.Exit(code)
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestThatFails(t *testing.T) {
	_, err := suite.Reset(t).Exec(t.Context(), "node1", "sh", "-c", "echo failed >/root/state; false")
	check(t, err)
}

func TestEachTestStartsFromTheSetUp(t *testing.T) {
	for _, name := range []string{"first", "second"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster := suite.Reset(t)
			state, err := cluster.Exec(t.Context(), "node1", "sh", "-c", "cat /root/state && echo changed >>/root/state")
			if err != nil || state != "installed\n" {
				t.Fatal(state, err)
			}
			err = cluster.Select("east").Wait(t.Context(), "--timeout", "0s")
			if err == nil || !strings.Contains(err.Error(), "no Kubernetes cluster east") {
				t.Fatal(err)
			}
		})
	}
}

func TestANodeReturnsAfterAPowerCut(t *testing.T) {
	cluster, ctx := suite.Reset(t), t.Context()
	check(t, cluster.Fault(ctx, "--node", "node2", "--power-cut"))
	if err := cluster.Wait(ctx, "--timeout", "0s"); err == nil || !strings.Contains(err.Error(), "node2 is stopped") {
		t.Fatal(err)
	}
	check(t, cluster.Heal(ctx))
	check(t, cluster.Wait(ctx))
	address, err := cluster.Address(ctx, 7000)
	check(t, err)
	connection, err := net.Dial("tcp", address)
	check(t, err)
	defer connection.Close()
	if greeting, err := io.ReadAll(connection); string(greeting) != "hello" {
		t.Fatal(greeting, err)
	}
}

func TestClientFiles(t *testing.T) {
	if os.Getenv("HAS_ENGINE") == "" {
		t.Skip("the cluster has no engine")
	}
	_, err := suite.Reset(t).Run(t.Context(), "sh", "-c", `grep "PRIVATE KEY" "$INCUS_CONF/client.key"`)
	check(t, err)
}
