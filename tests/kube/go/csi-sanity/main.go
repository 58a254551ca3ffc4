// Command csi-sanity runs the specs of kubernetes-csi/csi-test. It takes those of upstream's flags that our test passes.
//
// It differs from upstream's command in that it makes the connections itself. In csi-test 5.4.0, Connect of
// utils/grpcutil.go waits for a change of state, and times out if the connection was ready before it looked. Version
// 5.6.0 mends that, but would raise the versions of gRPC and of the CSI specification for all programs of this module.
package main

import (
	"flag"
	"os"

	"github.com/kubernetes-csi/csi-test/v5/pkg/sanity"
	"github.com/onsi/ginkgo/v2"
	"github.com/onsi/gomega"
	"google.golang.org/grpc"
	"k8s.io/klog/v2"
)

// outcome is told by Ginkgo that the suite has failed.
type outcome struct{ status int }

func (o *outcome) Fail() { o.status = 1 }

func main() {
	config := sanity.NewTestConfig()
	node := flag.String("csi.endpoint", "", "URL of the node service")
	controller := flag.String("csi.controllerendpoint", "", "URL of the controller service")
	flag.StringVar(&config.TargetPath, "csi.mountdir", config.TargetPath, "folder for NodePublishVolume")
	flag.StringVar(&config.StagingPath, "csi.stagingdir", config.StagingPath, "folder for NodeStageVolume")
	flag.StringVar(&config.TestVolumeAccessType, "csi.testvolumeaccesstype", config.TestVolumeAccessType, "mount or block")
	flag.Int64Var(&config.TestVolumeSize, "csi.testvolumesize", config.TestVolumeSize, "bytes of a new volume")
	flag.Int64Var(&config.TestVolumeExpandSize, "csi.testvolumeexpandsize", 0, "bytes of a grown volume")
	flag.StringVar(&config.TestVolumeParametersFile, "csi.testvolumeparameters", "", "YAML file of parameters")
	flag.StringVar(&config.TestVolumeMutableParametersFile, "csi.testvolumemutableparameters", "", "YAML file of mutable parameters")
	flag.Parse()

	// The addresses in the configuration stay empty, so Setup of pkg/sanity/sanity.go keeps these connections.
	suite := sanity.GinkgoTest(&config)
	suite.Conn = connect(*node, config.DialOptions)
	suite.ControllerConn = connect(*controller, config.ControllerDialOptions)

	klog.SetOutput(ginkgo.GinkgoWriter)
	gomega.RegisterFailHandler(ginkgo.Fail)
	var result outcome
	ginkgo.RunSpecs(&result, "CSI Driver Test Suite")
	suite.Finalize()
	os.Exit(result.status)
}

// connect returns a connection that is opened by its first call. That call fails if the service does not answer.
func connect(url string, options []grpc.DialOption) *grpc.ClientConn {
	connection, err := grpc.NewClient(url, options...)
	if err != nil {
		klog.Exit(err)
	}
	return connection
}
