package main

import (
	"fmt"
	"net/url"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/server/v3/embed"
)

// startDeadline is how long etcd may take to elect itself before the fixture gives up.
const startDeadline = 60 * time.Second

// etcdCommand serves a single etcd member. It takes those of etcd's own flags that src/layout.rs sets.
func etcdCommand() *cobra.Command {
	var dir, client, peer string
	var noFsync bool
	command := &cobra.Command{
		Use:   "etcd",
		Short: "one etcd member",
		RunE:  func(*cobra.Command, []string) error { return serveEtcd(dir, client, peer, noFsync) },
	}
	command.Flags().StringVar(&dir, "data-dir", "", "folder of the member's data")
	command.Flags().StringVar(&client, "listen-client-urls", "", "URL for clients")
	command.Flags().StringVar(&client, "advertise-client-urls", "", "the same URL")
	command.Flags().StringVar(&peer, "listen-peer-urls", "", "URL for peers")
	command.Flags().BoolVar(&noFsync, "unsafe-no-fsync", false, "do not sync to disk")
	for _, flag := range []string{"data-dir", "listen-client-urls", "listen-peer-urls"} {
		if err := command.MarkFlagRequired(flag); err != nil {
			panic(err)
		}
	}
	return command
}

func serveEtcd(dir, client, peer string, noFsync bool) error {
	clientURL, err := url.Parse(client)
	if err != nil {
		return fmt.Errorf("--listen-client-urls: %w", err)
	}
	peerURL, err := url.Parse(peer)
	if err != nil {
		return fmt.Errorf("--listen-peer-urls: %w", err)
	}
	config := embed.NewConfig()
	config.Dir = dir
	config.ListenClientUrls, config.AdvertiseClientUrls = []url.URL{*clientURL}, []url.URL{*clientURL}
	config.ListenPeerUrls, config.AdvertisePeerUrls = []url.URL{*peerURL}, []url.URL{*peerURL}
	config.InitialCluster = config.InitialClusterFromName(config.Name)
	config.UnsafeNoFsync = noFsync
	config.LogLevel = "warn"
	// Unset, every request is a slow one.
	config.WarningUnaryRequestDuration = embed.DefaultWarningUnaryRequestDuration
	server, err := embed.StartEtcd(config)
	if err != nil {
		return fmt.Errorf("start etcd: %w", err)
	}
	defer server.Close()

	stop := make(chan os.Signal, 1)
	signal.Notify(stop, syscall.SIGTERM, syscall.SIGINT)
	select {
	case <-server.Server.ReadyNotify():
		fmt.Println("etcd ready")
	case <-stop:
		return nil
	case <-time.After(startDeadline):
		return fmt.Errorf("etcd was not ready after %s", startDeadline)
	}
	select {
	case <-stop:
		return nil
	case err := <-server.Err():
		return err
	}
}
