// Package provider lets sigs.k8s.io/e2e-framework create its clusters with Stead.
package provider

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"

	"k8s.io/client-go/rest"
	"sigs.k8s.io/e2e-framework/klient"
	"sigs.k8s.io/e2e-framework/klient/conf"
	"sigs.k8s.io/e2e-framework/support"

	stead "stead/integrations/go"
)

// Provider creates and deletes one cluster. Its embedded [stead.Cluster] injects faults.
type Provider struct {
	stead.Cluster
	version    string
	options    []string
	kubeconfig string
	config     *rest.Config
}

var _ support.E2EClusterProviderWithImageLoader = (*Provider)(nil)

// New returns a provider for envfuncs.CreateCluster and envfuncs.CreateClusterWithConfig.
func New() *Provider {
	return &Provider{}
}

// WithOptions adds options to `stead create`, such as "--nodes", "5".
func WithOptions(options ...string) support.ClusterOpts {
	return func(provider support.E2EClusterProvider) {
		if p, ok := provider.(*Provider); ok {
			p.options = append(p.options, options...)
		}
	}
}

func (p *Provider) SetDefaults() support.E2EClusterProvider {
	return p
}

func (p *Provider) WithName(name string) support.E2EClusterProvider {
	p.Name = name
	return p
}

// WithVersion selects a release of Kubernetes, not of Stead.
func (p *Provider) WithVersion(version string) support.E2EClusterProvider {
	p.version = strings.TrimPrefix(version, "v")
	return p
}

func (p *Provider) WithPath(path string) support.E2EClusterProvider {
	p.Program = path
	return p
}

func (p *Provider) WithOpts(options ...support.ClusterOpts) support.E2EClusterProvider {
	for _, apply := range options {
		apply(p)
	}
	return p
}

// Create runs `stead create`, and returns the path of a kubeconfig. It reuses a cluster with the same name and settings.
func (p *Provider) Create(ctx context.Context, arguments ...string) (string, error) {
	options := append([]string{"--engine", "kubernetes"}, p.options...)
	if p.version != "" {
		options = append(options, "--kubernetes-version", p.version)
	}
	if err := p.Stead(ctx, nil, "create", append(options, arguments...)...); err != nil {
		return "", err
	}
	return p.GenerateKubeconfig()
}

// CreateWithConfig applies a cluster file under the provider's name, and returns the path of a kubeconfig.
func (p *Provider) CreateWithConfig(ctx context.Context, file string) (string, error) {
	if p.version != "" || len(p.options) > 0 {
		return "", errors.New("a cluster file cannot be combined with WithVersion or WithOptions")
	}
	if _, err := p.Command(ctx, "up", "--name", p.Name, "--", file); err != nil {
		return "", err
	}
	return p.GenerateKubeconfig()
}

// GenerateKubeconfig writes the cluster's kubeconfig to a private file, which [Provider.Destroy] deletes.
func (p *Provider) GenerateKubeconfig(arguments ...string) (string, error) {
	text, err := p.Command(context.Background(), append([]string{"kubeconfig", p.Name}, arguments...)...)
	if err != nil {
		return "", err
	}
	if p.kubeconfig == "" {
		file, err := os.CreateTemp("", "stead-kubeconfig-")
		if err != nil {
			return "", err
		}
		p.kubeconfig = file.Name()
		if err := file.Close(); err != nil {
			return "", err
		}
	}
	if err := os.WriteFile(p.kubeconfig, text, 0o600); err != nil {
		return "", err
	}
	p.config, err = conf.New(p.kubeconfig)
	return p.kubeconfig, err
}

func (p *Provider) GetKubeconfig() string {
	return p.kubeconfig
}

func (p *Provider) GetKubectlContext() string {
	return "stead-" + p.Name
}

func (p *Provider) KubernetesRestConfig() *rest.Config {
	return p.config
}

// WaitForControlPlane returns at once, because Stead has already waited for the nodes and for DNS.
func (p *Provider) WaitForControlPlane(context.Context, klient.Client) error {
	return nil
}

// LoadImage copies an image from Docker or podman to all nodes.
func (p *Provider) LoadImage(ctx context.Context, image string, arguments ...string) error {
	return p.Stead(ctx, nil, "image load", append(arguments, "--", image)...)
}

func (p *Provider) LoadImageArchive(ctx context.Context, archive string, arguments ...string) error {
	return p.LoadImage(ctx, archive, arguments...)
}

// ExportLogs writes a support bundle to a directory.
func (p *Provider) ExportLogs(ctx context.Context, directory string) error {
	return p.SaveBundle(ctx, filepath.Join(directory, "stead-support-"+p.Name+".tar.gz"))
}

// Destroy deletes the cluster and its data.
func (p *Provider) Destroy(ctx context.Context) error {
	if err := p.Delete(ctx); err != nil || p.kubeconfig == "" {
		return err
	}
	file := p.kubeconfig
	p.kubeconfig = ""
	return os.Remove(file)
}
