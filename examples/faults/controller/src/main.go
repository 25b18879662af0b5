// Command controller moves requests into a ledger. Both are ConfigMaps.
//
// Like many controllers, it keeps its state in memory, and relies on leader election to be the only writer.
package main

import (
	"context"
	"log"
	"os"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
	typed "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/leaderelection"
	"k8s.io/client-go/tools/leaderelection/resourcelock"
)

func main() {
	config, err := rest.InClusterConfig()
	if err != nil {
		log.Fatal(err)
	}
	config.Timeout = 2 * time.Second
	config.QPS = -1
	client := kubernetes.NewForConfigOrDie(config)
	pod, err := os.Hostname()
	if err != nil {
		log.Fatal(err)
	}
	leaderelection.RunOrDie(context.Background(), leaderelection.LeaderElectionConfig{
		Lock: &resourcelock.LeaseLock{
			LeaseMeta:  metav1.ObjectMeta{Namespace: "default", Name: "controller"},
			Client:     client.CoordinationV1(),
			LockConfig: resourcelock.ResourceLockConfig{Identity: pod},
		},
		LeaseDuration: 5 * time.Second,
		RenewDeadline: 3 * time.Second,
		RetryPeriod:   500 * time.Millisecond,
		Callbacks: leaderelection.LeaderCallbacks{
			OnStartedLeading: func(context.Context) { lead(client.CoreV1().ConfigMaps("default")) },
			OnStoppedLeading: func() { log.Print("lost the Lease") },
		},
	})
	if os.Getenv("ON_LOST_LEASE") == "continue" {
		// The bug: lead keeps running, and overwrites the ledger of the next leader.
		select {}
	}
	os.Exit(1)
}

func lead(configMaps typed.ConfigMapInterface) {
	var entries map[string]string
	for range time.Tick(50 * time.Millisecond) {
		var err error
		if entries == nil {
			entries, err = load(configMaps)
		} else {
			err = record(configMaps, entries)
		}
		if err != nil {
			log.Print(err)
		}
	}
}

// load returns the entries of the ledger, which it creates if necessary.
func load(configMaps typed.ConfigMapInterface) (map[string]string, error) {
	stored, err := configMaps.Get(context.Background(), "ledger", metav1.GetOptions{})
	if errors.IsNotFound(err) {
		empty := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: "ledger"}}
		stored, err = configMaps.Create(context.Background(), empty, metav1.CreateOptions{})
	}
	if err != nil {
		return nil, err
	}
	if stored.Data == nil {
		return map[string]string{}, nil
	}
	return stored.Data, nil
}

// record adds the pending requests to the ledger, and then deletes them, which acknowledges them.
func record(configMaps typed.ConfigMapInterface, entries map[string]string) error {
	ctx := context.Background()
	requests, err := configMaps.List(ctx, metav1.ListOptions{LabelSelector: "request"})
	if err != nil || len(requests.Items) == 0 {
		return err
	}
	for _, request := range requests.Items {
		entries[request.Labels["request"]] = ""
	}
	// The resource version keeps an update that the network has delayed from overwriting those of the next leader.
	stored, err := configMaps.Get(ctx, "ledger", metav1.GetOptions{})
	if err != nil {
		return err
	}
	stored.Data = entries
	if _, err := configMaps.Update(ctx, stored, metav1.UpdateOptions{}); err != nil {
		return err
	}
	for _, request := range requests.Items {
		if err := configMaps.Delete(ctx, request.Name, metav1.DeleteOptions{}); err != nil {
			return err
		}
	}
	return nil
}
