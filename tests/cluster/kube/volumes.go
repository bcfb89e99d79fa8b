package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"path/filepath"

	v1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	"k8s.io/klog/v2"
	"sigs.k8s.io/sig-storage-lib-external-provisioner/v13/controller"
)

const provisionerName = "annulus.dev/folder"

// directoryProvisioner creates each volume as a directory in root/NODE/volumes, where NODE is a Kubernetes node's name.
// It can do so for every node, because all nodes of the test cluster run on this machine.
type directoryProvisioner struct{ root string }

// Provision creates a directory for the node that the claim's first pod was scheduled to. It is a "local" volume, so
// the root user owns it until the kubelet assigns it to the pod's fsGroup. A pod without an fsGroup therefore fails,
// as it would on a real disk.
func (p directoryProvisioner) Provision(_ context.Context, options controller.ProvisionOptions) (
	*v1.PersistentVolume, controller.ProvisioningState, error,
) {
	node := options.SelectedNodeName
	if node == "" {
		return nil, controller.ProvisioningFinished, fmt.Errorf("the class must have volumeBindingMode: WaitForFirstConsumer")
	}
	path := filepath.Join(p.root, node, "volumes", options.PVName+"_"+options.PVC.Namespace+"_"+options.PVC.Name)
	if err := os.Mkdir(path, 0o755); err != nil && !os.IsExist(err) {
		return nil, controller.ProvisioningFinished, err
	}
	onSelectedNode := v1.NodeSelectorRequirement{
		Key: v1.LabelHostname, Operator: v1.NodeSelectorOpIn, Values: []string{node},
	}
	return &v1.PersistentVolume{
		ObjectMeta: metav1.ObjectMeta{Name: options.PVName},
		Spec: v1.PersistentVolumeSpec{
			PersistentVolumeReclaimPolicy: *options.StorageClass.ReclaimPolicy,
			AccessModes:                   options.PVC.Spec.AccessModes,
			Capacity: v1.ResourceList{
				v1.ResourceStorage: options.PVC.Spec.Resources.Requests[v1.ResourceStorage],
			},
			PersistentVolumeSource: v1.PersistentVolumeSource{Local: &v1.LocalVolumeSource{Path: path}},
			NodeAffinity: &v1.VolumeNodeAffinity{Required: &v1.NodeSelector{NodeSelectorTerms: []v1.NodeSelectorTerm{
				{MatchExpressions: []v1.NodeSelectorRequirement{onSelectedNode}},
			}}},
		},
	}, controller.ProvisioningFinished, nil
}

// Delete removes a volume's directory and its contents.
func (p directoryProvisioner) Delete(_ context.Context, volume *v1.PersistentVolume) error {
	local := volume.Spec.Local
	if local == nil || filepath.Dir(filepath.Dir(filepath.Dir(local.Path))) != p.root {
		return fmt.Errorf("volume %s is not in %s", volume.Name, p.root)
	}
	return os.RemoveAll(local.Path)
}

// runVolumes runs the provisioner until the process is killed.
func runVolumes() {
	flags := flag.NewFlagSet("volumes", flag.ExitOnError)
	root := flags.String("root", "", "parent of the nodes' directories")
	kubeconfig := flags.String("kubeconfig", "", "how to reach the API server")
	if err := flags.Parse(os.Args[1:]); err != nil {
		klog.Fatal(err)
	}
	restConfig, err := clientcmd.BuildConfigFromFlags("", *kubeconfig)
	if err != nil {
		klog.Fatal(err)
	}
	client := kubernetes.NewForConfigOrDie(restConfig)
	provisioner := directoryProvisioner{filepath.Clean(*root)}
	controller.NewProvisionController(context.Background(), client, provisionerName, provisioner,
		controller.LeaderElection(false)).Run(context.Background())
}
