// This test runs on a real cluster. Stead's own tests provide the state directory.
package provider_test

import (
	"context"
	"os"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	"sigs.k8s.io/e2e-framework/pkg/env"
	"sigs.k8s.io/e2e-framework/pkg/envconf"
	"sigs.k8s.io/e2e-framework/pkg/envfuncs"
	"sigs.k8s.io/e2e-framework/pkg/features"
	"sigs.k8s.io/e2e-framework/support"

	"stead/integrations/go/provider"
)

const name = "t-e2e"

var (
	environment = env.New()
	cluster     = provider.New()
)

func TestMain(m *testing.M) {
	options := provider.WithOptions("--nodes", "2", "--no-internet")
	environment.Setup(envfuncs.CreateClusterWithOpts(cluster, name, options), envfuncs.CreateNamespace("app"))
	environment.Finish(envfuncs.ExportClusterLogs(name, "logs"), envfuncs.DestroyCluster(name))
	os.Exit(environment.Run(m))
}

func TestTheFrameworkReachesTheClusterAfterAFault(t *testing.T) {
	assess := func(ctx context.Context, t *testing.T, config *envconf.Config) context.Context {
		if err := cluster.Stead(ctx, nil, "node reset", "node1"); err != nil {
			t.Fatal(err)
		}
		if err := cluster.Wait(ctx); err != nil {
			t.Fatal(err)
		}
		var nodes corev1.NodeList
		if err := config.Client().Resources().List(ctx, &nodes); err != nil || len(nodes.Items) != 2 {
			t.Fatal(nodes.Items, err)
		}
		if names, err := cluster.Run(ctx, "sh", "-c", `cat "$KUBECONFIG"`); err != nil || !strings.Contains(names, name) {
			t.Fatal("a client does not get the cluster's kubeconfig:", err)
		}
		return ctx
	}
	environment.Test(t, features.New("nodes").Assess("are listed", assess).Feature())
}

func TestNodeOperations(t *testing.T) {
	assess := func(ctx context.Context, t *testing.T, config *envconf.Config) context.Context {
		perform := func(operation support.NodeOperation, node *support.Node) error {
			_, err := envfuncs.PerformNodeOperation(name, operation, node)(ctx, config)
			return err
		}
		added := &support.Node{Cluster: name}
		for _, step := range []struct {
			operation support.NodeOperation
			last      string
		}{
			{support.AddNode, "node3 worker running"},
			{support.StopNode, "node3 worker stopped"},
			{support.StartNode, "node3 worker running"},
			{support.RemoveNode, "node2 worker running"},
		} {
			if err := perform(step.operation, added); err != nil {
				t.Fatal(err)
			}
			nodes, err := cluster.ListNode(ctx)
			if err != nil {
				t.Fatal(err)
			}
			if last := nodes[len(nodes)-1]; last.Name+" "+last.Role+" "+last.State != step.last {
				t.Fatal(step, nodes)
			}
		}
		if err := perform(support.RemoveNode, &support.Node{Cluster: name, Name: "node1"}); err == nil {
			t.Fatal("another node than the last one was removed")
		}
		return ctx
	}
	environment.Test(t, features.New("nodes").Assess("come and go", assess).Feature())
}
