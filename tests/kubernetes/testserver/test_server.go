// Package testserver starts metastore for the storage tests of Kubernetes, which normally
// start an etcd within their own process. It replaces the package of this name in
// k8s.io/apiserver: see scripts/kubernetes.sh.
package testserver

import (
	"bytes"
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

const (
	// Maximum time until a member serves, or until it has stopped.
	patience = 60 * time.Second
	// Interval between two readiness checks.
	pause = 20 * time.Millisecond
)

// T is the part of testing.T that Kubernetes' own test contexts also have.
type T interface {
	Cleanup(func())
	Error(args ...any)
	Errorf(format string, args ...any)
	Fail()
	FailNow()
	Failed() bool
	Fatal(args ...any)
	Helper()
	Logf(format string, args ...any)
	Name() string
	TempDir() string
}

// RunEtcd starts a cluster, which stops with the test, and returns a client for it. Of the settings
// that the tweaks change, it reads only the certificates of the client port and the interval of
// progress notifications.
func RunEtcd(t T, tweaks ...func(*embed.Config)) *kubernetes.Client {
	t.Helper()
	config := embed.NewConfig()
	for _, tweak := range tweaks {
		tweak(config)
	}
	var secure *tls.Config
	if !config.ClientTLSInfo.Empty() {
		var err error
		if secure, err = config.ClientTLSInfo.ClientConfig(); err != nil {
			t.Fatal(err)
		}
	}
	urls := startCluster(t, config, secure)
	client, err := kubernetes.New(clientv3.Config{
		TLS:         secure,
		Endpoints:   urls,
		DialTimeout: patience,
		Logger:      zaptest.NewLogger(t, zaptest.Level(zapcore.ErrorLevel)),
	})
	if err != nil {
		t.Fatal(err)
	}
	// The tests check the recorded requests.
	recorder := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.KV = storagetesting.NewKVRecorder(client.KV, recorder)
	client.Kubernetes = recorder
	return client
}

// startCluster returns the client URLs of as many members as METASTORE_MEMBERS says, once
// all of them serve.
func startCluster(t T, config *embed.Config, secure *tls.Config) []string {
	t.Helper()
	size := 1
	if members := os.Getenv("METASTORE_MEMBERS"); members != "" {
		var err error
		if size, err = strconv.Atoi(members); err != nil {
			t.Fatal("METASTORE_MEMBERS is no number:", err)
		}
	}
	urls := freeURLs(t, 2*size)
	clients, peers := urls[:size], urls[size:]
	dir := t.TempDir()
	for i, url := range clients {
		options := []string{
			"--id", strconv.Itoa(i + 1),
			"--port", url[strings.LastIndex(url, ":")+1:],
			"--cluster", strings.Join(peers, ","),
			"--data-dir", dir,
		}
		if interval := config.WatchProgressNotifyInterval; interval != 0 {
			options = append(options,
				"--watch-progress-notify-interval", fmt.Sprintf("%dms", interval.Milliseconds()))
		}
		if secure != nil {
			files := config.ClientTLSInfo
			options = append(options, "--cert-file", files.CertFile, "--key-file", files.KeyFile,
				"--trusted-ca-file", files.TrustedCAFile)
			clients[i] = strings.Replace(url, "http:", "https:", 1)
		}
		startMember(t, options)
	}
	for _, url := range clients {
		for deadline := time.Now().Add(patience); !serves(url, secure); time.Sleep(pause) {
			if time.Now().After(deadline) {
				t.Fatal("the member does not serve at", url)
			}
		}
	}
	return clients
}

// startMember starts a member. The test fails if the member ends before the test, or does not
// stop on SIGTERM after it.
func startMember(t T, options []string) {
	t.Helper()
	program := os.Getenv("METASTORE_PROGRAM")
	if program == "" {
		t.Fatal("METASTORE_PROGRAM does not name the program")
	}
	member := exec.Command(program, options...)
	var log bytes.Buffer
	member.Stdout, member.Stderr = &log, &log
	if err := member.Start(); err != nil {
		t.Fatal(err)
	}
	ended := make(chan error, 1)
	go func() { ended <- member.Wait() }()
	t.Cleanup(func() {
		select {
		case err := <-ended:
			t.Errorf("the member ended by itself: %v\n%s", err, &log)
			return
		default:
		}
		// The member may end by itself just now. The code below then reports its exit.
		_ = member.Process.Signal(syscall.SIGTERM)
		select {
		case err := <-ended:
			if err != nil {
				t.Errorf("the member stopped with %v\n%s", err, &log)
			}
		case <-time.After(patience):
			_ = member.Process.Kill()
			t.Error("the member did not stop")
		}
	})
}

func serves(url string, secure *tls.Config) bool {
	client := http.Client{Transport: &http.Transport{TLSClientConfig: secure, DisableKeepAlives: true}}
	answer, err := client.Get(url + "/-/health")
	if err != nil {
		return false
	}
	answer.Body.Close()
	return answer.StatusCode == http.StatusOK
}

// freeURLs returns URLs of unused ports on this machine.
func freeURLs(t T, count int) []string {
	t.Helper()
	var urls []string
	for range count {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		// Closes all listeners at the end, so that no port is returned twice.
		defer listener.Close()
		urls = append(urls, "http://"+listener.Addr().String())
	}
	return urls
}
