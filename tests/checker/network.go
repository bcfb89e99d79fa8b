package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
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

// noRules makes iptables-restore remove all rules.
const noRules = "*filter\nCOMMIT\n"

func isInSandbox() bool { return os.Getpid() == 1 && os.Getenv(sandboxVariable) != "" }

// runInSandbox runs this program again in new network, process and mount namespaces, and returns its exit code. Inside them,
// signals and packet filters reach only this test's processes, and the kernel kills all of those when the program exits.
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

// isolate drops all packets between a node and its peers for the given duration. Clients still reach the node.
//
// Without the shim, all nodes have the same IP address, so a connection is identified by the process that opened it. The packet filter drops all
// traffic on the peer ports, except on the connections that the other nodes and the ring's supervisor (`annulus-node dev`) have
// opened to nodes that are not isolated. The filter is updated when they open new connections.
func isolate(ctx context.Context, r *ring, node int, duration time.Duration) (err error) {
	defer func() { err = errors.Join(err, execute(noRules, "iptables-restore")) }()
	installedRules := ""
	for end := time.Now().Add(duration); time.Now().Before(end); {
		table, err := os.ReadFile("/proc/net/tcp")
		if err != nil {
			return err
		}
		supervisorPid := r.command.Process.Pid
		allowed := socketsOf(supervisorPid)
		for other := range r.size() {
			if other != node {
				allowed = append(allowed, socketsOf(r.pid(other))...)
			}
		}
		if rules := filter(string(table), allowed, node, r.sizeMax()); rules != installedRules {
			if err := execute(rules, "iptables-restore"); err != nil {
				return err
			}
			installedRules = rules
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
		target, _ := os.Readlink(descriptor) // The descriptor may have been closed since Glob.
		if inode, isSocket := strings.CutPrefix(target, "socket:["); isSocket {
			inodes = append(inodes, strings.TrimSuffix(inode, "]"))
		}
	}
	return inodes
}

// filter returns iptables rules that drop all traffic on the peer ports, where node i listens on peerPort+i. A connection is
// exempt if its socket's inode is in allowed and it does not lead to the isolated node. table is the content of /proc/net/tcp.
func filter(table string, allowed []string, isolated, nodes int) string {
	var rules []string
	for line := range strings.Lines(table) {
		fields := strings.Fields(line) // 1: local address, 2: remote address, 9: inode
		if len(fields) < 10 || !slices.Contains(allowed, fields[9]) {
			continue
		}
		local, remote := parseAddress(fields[1]), parseAddress(fields[2])
		if peer := int(remote.Port()) - peerPort; 0 <= peer && peer < nodes && peer != isolated {
			rules = append(rules, acceptRule(local, remote), acceptRule(remote, local))
		}
	}
	slices.Sort(rules)
	for _, option := range []string{"--dport", "--sport"} {
		rules = append(rules, fmt.Sprintf("-A INPUT -p tcp %s %d:%d -j DROP\n", option, peerPort, peerPort+nodes-1))
	}
	return "*filter\n" + strings.Join(rules, "") + "COMMIT\n"
}

// acceptRule passes one direction of one connection. Ports alone do not identify it: with the shim, each node has its own source
// address, so the isolated node can get the same source port as another node.
func acceptRule(from, to netip.AddrPort) string {
	return fmt.Sprintf("-A INPUT -p tcp -s %v --sport %d -d %v --dport %d -j ACCEPT\n", from.Addr(), from.Port(), to.Addr(), to.Port())
}

// parseAddress reads an address of /proc/net/tcp, such as 0100007F:2329 for 127.0.0.1:9001.
func parseAddress(text string) netip.AddrPort {
	hostHex, portHex, _ := strings.Cut(text, ":")
	host, _ := strconv.ParseUint(hostHex, 16, 32)
	port, _ := strconv.ParseUint(portHex, 16, 16)
	var octets [4]byte
	binary.NativeEndian.PutUint32(octets[:], uint32(host))
	return netip.AddrPortFrom(netip.AddrFrom4(octets), uint16(port))
}

// execute runs a program with stdin as its standard input, and waits for it to exit.
func execute(stdin, program string, arguments ...string) error {
	command := exec.Command(program, arguments...)
	command.Stdin = strings.NewReader(stdin)
	if output, err := command.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", program, err, output)
	}
	return nil
}
