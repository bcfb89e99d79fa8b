package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"syscall"
)

// Node i listens on these ports plus i. The ports are always free, because each run of the checker has its own network namespace.
const (
	respPort = 7001
	peerPort = respPort + 2000
)

// noStdin is the empty standard input for execute.
const noStdin = ""

// system is the set of servers under test.
type system interface {
	// start starts the servers, with their data and logs in directory.
	start(directory string) error
	stop()
	// size is the current number of nodes.
	size() int
	// sizeMax is the largest number of nodes that scaling can reach.
	sizeMax() int
	// port is where clients reach a node.
	port(node int) int
	// pid is the process of a node, as of the last awaitHealthy.
	pid(node int) int
	// awaitHealthy returns once every node serves clients and can reach all other nodes.
	awaitHealthy(ctx context.Context) error
}

// process is a child whose output goes to a file.
type process struct{ command *exec.Cmd }

func (p *process) spawn(log, program string, arguments ...string) error {
	output, err := os.Create(log)
	if err != nil {
		return err
	}
	defer output.Close()
	p.command = exec.Command(program, arguments...)
	p.command.Stdout, p.command.Stderr = output, output
	// Use a separate process group, so that Ctrl-C reaches only the checker.
	p.command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	return p.command.Start()
}

func (p *process) stop() {
	_ = p.command.Process.Signal(syscall.SIGTERM)
	_ = p.command.Wait()
}

// redisServer is one redis-server. It listens on one port, so all its "nodes" are the same process.
type redisServer struct{ process }

func (r *redisServer) start(directory string) error {
	log := filepath.Join(directory, "redis-server.log")
	return r.spawn(log, "redis-server", "--bind", "127.0.0.1", "--port", strconv.Itoa(respPort), "--save", "", "--dir", directory)
}

func (r *redisServer) size() int    { return ringSize }
func (r *redisServer) sizeMax() int { return ringSize }
func (r *redisServer) pid(int) int  { return r.command.Process.Pid }
func (r *redisServer) port(int) int { return respPort }

func (r *redisServer) awaitHealthy(ctx context.Context) error {
	c := &client{port: respPort}
	defer c.close()
	return await(ctx, "redis-server", func() bool { return c.connect() == nil })
}

// ringSize is the initial number of nodes in the scenarios that check histories.
const ringSize = 5

// ring is `annulus-node dev` with default settings. Its process, the supervisor, starts the nodes and scales the ring.
type ring struct {
	process
	program   string
	directory string
	nodes     int
	threads   int // Runtime threads of each node, at least one.
	status    ringStatus
	// shim is the path of the library that injects the faults of sick nodes. It may be empty.
	shim string
	// delayProgram is the path of the program that delays packets. It may be empty.
	delayProgram    string
	hasSmallMemory  bool
	coldKeysWritten int
}

// ringStatus is the file status.json, which the supervisor keeps up to date.
type ringStatus struct {
	// Settled means that scaling to the requested size has finished.
	Settled bool
	Nodes   []struct {
		Pid int
		// Answers means that the node responds to the supervisor's status requests.
		Answers bool
	}
}

func (r *ring) start(directory string) error {
	// Run a copy of the binary. If a rebuild replaced the running binary, the supervisor could no longer restart nodes.
	program := filepath.Join(directory, "annulus-node")
	if err := execute(noStdin, "cp", "--", r.program, program); err != nil {
		return err
	}
	r.program, r.directory = program, directory
	environment := []string{"TOKIO_WORKER_THREADS=" + strconv.Itoa(max(r.threads, 1))}
	if r.shim != "" {
		environment = append(environment, "LD_PRELOAD="+r.shim, "FAULT_SHIM_DIRECTORY="+directory)
	}
	if r.hasSmallMemory {
		environment = append(environment, smallMemory...)
	}
	return r.spawn(filepath.Join(directory, "supervisor.log"), "env", append(environment, r.program,
		"dev", "--nodes", strconv.Itoa(r.nodes), "--resp-port", strconv.Itoa(respPort), "--dir", directory)...)
}

func (r *ring) size() int         { return r.nodes }
func (r *ring) sizeMax() int      { return ringSize + 1 }
func (r *ring) pid(node int) int  { return r.status.Nodes[node].Pid }
func (r *ring) port(node int) int { return respPort + node }

// scale requests a number of nodes, and returns without waiting for the ring to reach it.
func (r *ring) scale(nodes int) error {
	r.nodes = nodes
	return execute(noStdin, r.program, "dev", "scale", strconv.Itoa(nodes), "--no-wait", "--dir", r.directory)
}

func (r *ring) awaitHealthy(ctx context.Context) error {
	if err := await(ctx, fmt.Sprintf("a settled ring of %d nodes", r.nodes), r.isSettled); err != nil {
		return err
	}
	for node := range r.nodes {
		if err := r.awaitPeers(ctx, node); err != nil {
			return err
		}
	}
	return nil
}

func (r *ring) isSettled() bool {
	output, err := os.ReadFile(filepath.Join(r.directory, "status.json"))
	r.status = ringStatus{}
	if err != nil || json.Unmarshal(output, &r.status) != nil {
		return false
	}
	for _, node := range r.status.Nodes {
		if !node.Answers || node.Pid == 0 || syscall.Kill(node.Pid, 0) != nil {
			return false
		}
	}
	return r.status.Settled && len(r.status.Nodes) == r.nodes
}

// awaitPeers waits until a node can reach all other nodes. It reads through that node with r = 3, and uses enough keys to involve
// every node. The keys do not exist, so the reads cause no read repair.
func (r *ring) awaitPeers(ctx context.Context, node int) error {
	var keys []string
	for i := range 24 {
		keys = append(keys, "probe-"+strconv.Itoa(i))
	}
	c := &client{port: r.port(node), consistency: "3 3 STRICT"}
	defer c.close()
	return await(ctx, fmt.Sprintf("node-%d to reach its peers", node), func() bool {
		return c.connect() == nil && c.redis.MGet(ctx, keys...).Err() == nil
	})
}
