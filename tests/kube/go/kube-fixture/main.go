// Command kube-fixture holds a real etcd, a real kube-apiserver and kubectl in one binary.
//
// It behaves as the component that it is started as, through a symbolic link. One binary instead of three, because they
// share most of their packages and linking each of them costs half a minute.
package main

import (
	"fmt"
	"os"
	"path/filepath"

	"k8s.io/component-base/cli"
	_ "k8s.io/component-base/metrics/prometheus/clientgo"
	_ "k8s.io/component-base/metrics/prometheus/version"
	kubectl "k8s.io/kubectl/pkg/cmd"
	kubectlutil "k8s.io/kubectl/pkg/cmd/util"
	apiserver "k8s.io/kubernetes/cmd/kube-apiserver/app"
)

// components maps a component's name to what runs it; each returns the exit status of the process.
var components = map[string]func() int{
	"etcd":           func() int { return cli.Run(etcdCommand()) },
	"kube-apiserver": func() int { return cli.Run(apiserver.NewAPIServerCommand()) },
	"kubectl":        runKubectl,
}

func main() {
	run, known := components[filepath.Base(os.Args[0])]
	if !known {
		fmt.Fprintln(os.Stderr, "start this program as etcd, kube-apiserver or kubectl")
		os.Exit(2)
	}
	os.Exit(run())
}

func runKubectl() int {
	if err := cli.RunNoErrOutput(kubectl.NewDefaultKubectlCommand()); err != nil {
		// CheckErr prints the error the way kubectl does and ends the process.
		kubectlutil.CheckErr(err)
	}
	return 0
}
