package main

import (
	"cmp"
	"context"
	"fmt"
	"maps"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"github.com/kubernetes-csi/csi-lib-utils/accessmodes"
	"github.com/kubernetes-csi/csi-lib-utils/rpc"
	snapshots "github.com/kubernetes-csi/external-snapshotter/client/v8/clientset/versioned"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	core "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
	"k8s.io/utils/ptr"
	"sigs.k8s.io/sig-storage-lib-external-provisioner/v13/controller"
)

// fsTypeKey is the class parameter that the provisioner consumes; the driver never sees it.
const fsTypeKey = "csi.storage.k8s.io/fstype"

// provisioner turns claims into calls of a CSI driver.
type provisioner struct {
	name         string
	services     rpc.PluginCapabilitySet
	capabilities rpc.ControllerCapabilitySet
	driver       csi.ControllerClient
	kube         kubernetes.Interface
	snapshots    snapshots.Interface
}

func (p *provisioner) SupportsBlock(context.Context) bool { return true }

func (p *provisioner) Provision(ctx context.Context, order controller.ProvisionOptions) (*core.PersistentVolume, controller.ProvisioningState, error) {
	request, err := p.request(ctx, order)
	if err != nil {
		return nil, controller.ProvisioningNoChange, err
	}
	reply, err := p.driver.CreateVolume(ctx, request)
	switch status.Code(err) {
	case codes.OK:
	case codes.Canceled, codes.DeadlineExceeded, codes.Unavailable, codes.Aborted:
		// The volume may yet appear, so the call is repeated even if the claim goes.
		return nil, controller.ProvisioningInBackground, err
	default:
		return nil, controller.ProvisioningFinished, err
	}
	volume := reply.GetVolume()
	// Upstream refuses these too.
	if volume.GetCapacityBytes() < request.CapacityRange.RequiredBytes ||
		(request.VolumeContentSource != nil && volume.GetContentSource() == nil) {
		return nil, controller.ProvisioningInBackground, fmt.Errorf("the volume is too small or lacks its source: %v", volume)
	}
	// Upstream adds this attribute, and the driver gets it back in every volume context.
	attributes := map[string]string{"storage.kubernetes.io/csiProvisionerIdentity": p.name}
	maps.Copy(attributes, volume.VolumeContext)
	return &core.PersistentVolume{
		ObjectMeta: meta.ObjectMeta{Name: order.PVName},
		Spec: core.PersistentVolumeSpec{
			AccessModes:                   order.PVC.Spec.AccessModes,
			VolumeMode:                    order.PVC.Spec.VolumeMode,
			VolumeAttributesClassName:     attributesClass(order.PVC),
			NodeAffinity:                  nodeAffinity(volume.GetAccessibleTopology()),
			MountOptions:                  order.StorageClass.MountOptions,
			PersistentVolumeReclaimPolicy: *order.StorageClass.ReclaimPolicy,
			Capacity:                      core.ResourceList{core.ResourceStorage: *resource.NewQuantity(volume.CapacityBytes, resource.BinarySI)},
			PersistentVolumeSource: core.PersistentVolumeSource{CSI: &core.CSIPersistentVolumeSource{
				Driver:           p.name,
				VolumeHandle:     volume.VolumeId,
				VolumeAttributes: attributes,
				FSType:           request.VolumeCapabilities[0].GetMount().GetFsType(),
			}},
		},
	}, controller.ProvisioningFinished, nil
}

func (p *provisioner) Delete(ctx context.Context, volume *core.PersistentVolume) error {
	_, err := p.driver.DeleteVolume(ctx, &csi.DeleteVolumeRequest{VolumeId: volume.Spec.CSI.VolumeHandle})
	return err
}

func (p *provisioner) request(ctx context.Context, order controller.ProvisionOptions) (request *csi.CreateVolumeRequest, err error) {
	claim, class := order.PVC, order.StorageClass
	request = &csi.CreateVolumeRequest{
		Name:          order.PVName,
		CapacityRange: &csi.CapacityRange{RequiredBytes: claim.Spec.Resources.Requests.Storage().Value()},
		Parameters:    map[string]string{},
	}
	maps.Copy(request.Parameters, class.Parameters)
	delete(request.Parameters, fsTypeKey)
	if *extraMetadata {
		request.Parameters["csi.storage.k8s.io/pvc/name"] = claim.Name
		request.Parameters["csi.storage.k8s.io/pvc/namespace"] = claim.Namespace
		request.Parameters["csi.storage.k8s.io/pv/name"] = order.PVName
	}
	if name := attributesClass(claim); name != nil {
		attributes, err := p.kube.StorageV1().VolumeAttributesClasses().Get(ctx, *name, meta.GetOptions{})
		if err != nil {
			return nil, err
		}
		request.MutableParameters = attributes.Parameters
	}
	for _, wanted := range claim.Spec.AccessModes {
		multiWriter := p.capabilities[csi.ControllerServiceCapability_RPC_SINGLE_NODE_MULTI_WRITER]
		mode, err := accessmodes.ToCSIAccessMode([]core.PersistentVolumeAccessMode{wanted}, multiWriter)
		if err != nil {
			return nil, err
		}
		capability := &csi.VolumeCapability{AccessMode: &csi.VolumeCapability_AccessMode{Mode: mode}}
		if *claim.Spec.VolumeMode == core.PersistentVolumeBlock {
			capability.AccessType = &csi.VolumeCapability_Block{Block: &csi.VolumeCapability_BlockVolume{}}
		} else {
			capability.AccessType = &csi.VolumeCapability_Mount{Mount: &csi.VolumeCapability_MountVolume{
				FsType:     cmp.Or(class.Parameters[fsTypeKey], *defaultFsType),
				MountFlags: class.MountOptions,
			}}
		}
		request.VolumeCapabilities = append(request.VolumeCapabilities, capability)
	}
	if order.SelectedNodeName != "" && p.services[csi.PluginCapability_Service_VOLUME_ACCESSIBILITY_CONSTRAINTS] {
		if request.AccessibilityRequirements, err = p.topology(ctx, order.SelectedNodeName); err != nil {
			return nil, err
		}
	}
	switch source := claim.Spec.DataSource; {
	case source == nil:
	case source.Kind == "VolumeSnapshot" && p.capabilities[csi.ControllerServiceCapability_RPC_CREATE_DELETE_SNAPSHOT]:
		request.VolumeContentSource, err = p.snapshotSource(ctx, claim.Namespace, source.Name)
	case source.Kind == "PersistentVolumeClaim" && p.capabilities[csi.ControllerServiceCapability_RPC_CLONE_VOLUME]:
		request.VolumeContentSource, err = p.cloneSource(ctx, claim.Namespace, source.Name)
	default:
		err = fmt.Errorf("the driver takes no %s as a source", source.Kind)
	}
	return request, err
}

// attributesClass returns the name of a claim's VolumeAttributesClass, or nil. An empty name means none.
func attributesClass(claim *core.PersistentVolumeClaim) *string {
	if ptr.Deref(claim.Spec.VolumeAttributesClassName, "") == "" {
		return nil
	}
	return claim.Spec.VolumeAttributesClassName
}

// topology returns the segments that the driver has registered on the node of the claim's first pod.
func (p *provisioner) topology(ctx context.Context, name string) (*csi.TopologyRequirement, error) {
	node, err := p.kube.CoreV1().Nodes().Get(ctx, name, meta.GetOptions{})
	if err != nil {
		return nil, err
	}
	registered, err := p.kube.StorageV1().CSINodes().Get(ctx, name, meta.GetOptions{})
	if err != nil {
		return nil, err
	}
	for _, driver := range registered.Spec.Drivers {
		if driver.Name == p.name {
			only := []*csi.Topology{{Segments: map[string]string{}}}
			for _, key := range driver.TopologyKeys {
				only[0].Segments[key] = node.Labels[key]
			}
			return &csi.TopologyRequirement{Requisite: only, Preferred: only}, nil
		}
	}
	return nil, fmt.Errorf("the driver is not registered on node %s", name)
}

func (p *provisioner) snapshotSource(ctx context.Context, namespace, name string) (*csi.VolumeContentSource, error) {
	snapshot, err := p.snapshots.SnapshotV1().VolumeSnapshots(namespace).Get(ctx, name, meta.GetOptions{})
	if err != nil {
		return nil, err
	}
	if snapshot.Status == nil || !ptr.Deref(snapshot.Status.ReadyToUse, false) {
		return nil, fmt.Errorf("snapshot %s is not ready", name)
	}
	content, err := p.snapshots.SnapshotV1().VolumeSnapshotContents().Get(ctx, *snapshot.Status.BoundVolumeSnapshotContentName, meta.GetOptions{})
	if err != nil {
		return nil, err
	}
	source := &csi.VolumeContentSource_SnapshotSource{SnapshotId: *content.Status.SnapshotHandle}
	return &csi.VolumeContentSource{Type: &csi.VolumeContentSource_Snapshot{Snapshot: source}}, nil
}

func (p *provisioner) cloneSource(ctx context.Context, namespace, name string) (*csi.VolumeContentSource, error) {
	claim, err := p.kube.CoreV1().PersistentVolumeClaims(namespace).Get(ctx, name, meta.GetOptions{})
	if err != nil {
		return nil, err
	}
	if claim.Status.Phase != core.ClaimBound {
		return nil, fmt.Errorf("claim %s is not bound", name)
	}
	volume, err := p.kube.CoreV1().PersistentVolumes().Get(ctx, claim.Spec.VolumeName, meta.GetOptions{})
	if err != nil {
		return nil, err
	}
	if volume.Spec.CSI == nil || volume.Spec.CSI.Driver != p.name {
		return nil, fmt.Errorf("claim %s belongs to another driver", name)
	}
	source := &csi.VolumeContentSource_VolumeSource{VolumeId: volume.Spec.CSI.VolumeHandle}
	return &csi.VolumeContentSource{Type: &csi.VolumeContentSource_Volume{Volume: source}}, nil
}

// nodeAffinity gives each topology one term, as GenerateVolumeNodeAffinity does in upstream's pkg/controller/topology.go.
func nodeAffinity(topologies []*csi.Topology) *core.VolumeNodeAffinity {
	if len(topologies) == 0 {
		return nil
	}
	var terms []core.NodeSelectorTerm
	for _, topology := range topologies {
		var term core.NodeSelectorTerm
		for key, value := range topology.Segments {
			term.MatchExpressions = append(term.MatchExpressions,
				core.NodeSelectorRequirement{Key: key, Operator: core.NodeSelectorOpIn, Values: []string{value}})
		}
		terms = append(terms, term)
	}
	return &core.VolumeNodeAffinity{Required: &core.NodeSelector{NodeSelectorTerms: terms}}
}
