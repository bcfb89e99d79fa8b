package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const sandboxVariable = "ANNULUS_CHECKER_SANDBOX"

func isInSandbox() bool { return os.Getpid() == 1 && os.Getenv(sandboxVariable) != "" }

// runInSandbox runs this program again in new network, process and mount namespaces, and returns its exit code. There, signals
// and packet filters reach only the run's own processes, and the kernel kills them all when the program exits.
func runInSandbox() (int, error) {
	runtime.LockOSThread() // Pdeathsig is tied to the thread.
	child := exec.Command("/proc/self/exe", os.Args[1:]...)
	child.Env = append(os.Environ(), sandboxVariable+"=1", "PATH="+os.Getenv("PATH")+":/usr/sbin:/sbin")
	child.Stdout, child.Stderr = os.Stdout, os.Stderr
	child.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags:   syscall.CLONE_NEWNET | syscall.CLONE_NEWPID,
		Unshareflags: syscall.CLONE_NEWNS, // This also makes all mounts private.
		Pdeathsig:    syscall.SIGKILL,
	}
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGINT, syscall.SIGTERM)
	if err := child.Start(); err != nil {
		return 0, fmt.Errorf("creating namespaces, which needs root: %w", err)
	}
	go func() { _ = child.Process.Signal(<-signals) }()
	_ = child.Wait()
	return child.ProcessState.ExitCode(), nil
}

func prepareSandbox() error {
	if err := syscall.Mount("proc", "/proc", "proc", 0, ""); err != nil {
		return fmt.Errorf("mounting /proc: %w", err)
	}
	return execute("", "ip", "link", "set", "lo", "up")
}

// isolate drops all packets between a node and its peers for a time. Clients still reach the node.
//
// All nodes have the same address, so a connection is identified by the process that opened it. The filter drops all peer
// traffic except for the connections between other nodes, and is updated when these open new ones.
func isolate(ctx context.Context, r *ring, node int, duration time.Duration) (err error) {
	defer func() { err = errors.Join(err, execute("*filter\nCOMMIT\n", "iptables-restore")) }()
	installed := ""
	for end := time.Now().Add(duration); time.Now().Before(end); {
		table, err := os.ReadFile("/proc/net/tcp")
		if err != nil {
			return err
		}
		allowed := socketsOf(r.command.Process.Pid)
		for other := range r.size() {
			if other != node {
				allowed = append(allowed, socketsOf(r.pid(other))...)
			}
		}
		if rules := filter(string(table), allowed, node, r.sizeMax()); rules != installed {
			if err := execute(rules, "iptables-restore"); err != nil {
				return err
			}
			installed = rules
		}
		if !sleep(ctx, pollInterval) {
			break
		}
	}
	return nil
}

// socketsOf returns the inodes of the sockets of a process.
func socketsOf(pid int) []string {
	var inodes []string
	descriptors, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
	for _, descriptor := range descriptors {
		target, _ := os.Readlink(descriptor) // It may have been closed.
		if inode, isSocket := strings.CutPrefix(target, "socket:["); isSocket {
			inodes = append(inodes, strings.TrimSuffix(inode, "]"))
		}
	}
	return inodes
}

// filter returns rules that drop all peer traffic but that of the allowed sockets with nodes other than the isolated one.
// table is the content of /proc/net/tcp.
func filter(table string, allowed []string, isolated, nodes int) string {
	port := func(address string) int {
		_, hex, _ := strings.Cut(address, ":")
		port, _ := strconv.ParseUint(hex, 16, 16)
		return int(port)
	}
	var rules []string
	rule := func(from, to any, target string) {
		rules = append(rules, fmt.Sprintf("-A INPUT -p tcp --sport %v --dport %v -j %s\n", from, to, target),
			fmt.Sprintf("-A INPUT -p tcp --sport %v --dport %v -j %s\n", to, from, target))
	}
	for line := range strings.Lines(table) {
		fields := strings.Fields(line)
		if len(fields) < 10 || !slices.Contains(allowed, fields[9]) {
			continue
		}
		local, remote := port(fields[1]), port(fields[2])
		if peer := remote - peerPort; 0 <= peer && peer < nodes && peer != isolated {
			rule(local, remote, "ACCEPT")
		}
	}
	slices.Sort(rules)
	rule("1:65535", fmt.Sprintf("%d:%d", peerPort, peerPort+nodes-1), "DROP")
	return "*filter\n" + strings.Join(rules, "") + "COMMIT\n"
}

// execute runs a program to its end.
func execute(input, program string, arguments ...string) error {
	command := exec.Command(program, arguments...)
	command.Stdin = strings.NewReader(input)
	if output, err := command.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", program, err, output)
	}
	return nil
}
