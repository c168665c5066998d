package distribkv

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// TestClusterManual runs the programs and commands of proto/go.md outside the checkout, in their order.
func TestClusterManual(t *testing.T) {
	plain := clusterEndpoint(t)
	checkout, err := filepath.Abs("../../..")
	wantError(t, err, nil)
	page, err := os.ReadFile(filepath.Join(checkout, "proto/go.md"))
	wantError(t, err, nil)
	t.Setenv("PATH", filepath.Dir(os.Getenv("KVSERVER"))+":"+os.Getenv("PATH"))
	directory := t.TempDir()
	secure, stop := startCluster(directory, "--tls")
	defer stop()
	plainPart, securePart, _ := strings.Cut(string(page), "## TLS and a login")
	addresses := regexp.MustCompile(`localhost:1000\d`)
	text := addresses.ReplaceAllString(plainPart, plain) + addresses.ReplaceAllString(securePart, secure)
	t.Setenv("KVCTL_ENDPOINTS", secure)
	t.Setenv("CHECKOUT", checkout)

	programs := 0
	blocks := regexp.MustCompile("(?s)```(go|console)\n(.*?)```")
	for _, block := range blocks.FindAllStringSubmatch(text, -1) {
		if block[1] == "console" {
			runConsole(t, directory, block[2])
		} else if strings.HasPrefix(block[2], "package main") {
			wantError(t, os.WriteFile(filepath.Join(directory, "main.go"), []byte(block[2]), 0o644), nil)
			programs++
		}
	}
	want(t, programs, 2)

	// The page has turned on access control.
	files := filepath.Join(directory, "data/tls")
	config, err := LoadTLS(files+"/ca.crt", files+"/client.crt", files+"/client.key")
	wantError(t, err, nil)
	clerk := newClerk(t, Config{TLS: config, User: "app", Password: "wrong"}, secure)
	wantError(t, clerk.Ping(t.Context()), ErrUnauthenticated)
	checkLockWithDeniedQueue(t, directory, Config{TLS: config, User: "app", Password: "secret"}, secure)
	config.Certificates = nil
	awaitText(t, newClerk(t, Config{TLS: config}, secure), "client certificate")
}

// runConsole runs the commands of a block, and compares their output with its other lines.
func runConsole(t *testing.T, directory, block string) {
	var script, expected string
	for line := range strings.Lines(block) {
		if command, ok := strings.CutPrefix(line, "$ "); ok {
			script += command
		} else {
			expected += line
		}
	}
	shell := exec.CommandContext(t.Context(), "sh", "-ec", script)
	shell.Dir, shell.Stderr = directory, t.Output()
	output, err := shell.Output()
	wantError(t, err, nil)
	want(t, string(output), expected)
}
