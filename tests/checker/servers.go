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

// Node i listens on these ports plus i. They are always free, because a run has its own network namespace.
const (
	respPort = 7001
	peerPort = respPort + 2000
)

// system is the set of servers under test.
type system interface {
	// start starts the servers, with their data and logs in directory.
	start(directory string) error
	stop()
	// size is the current number of nodes.
	size() int
	sizeMax() int
	// port is where clients reach a node.
	port(node int) int
	// pid is the process of a node, as of the last awaitHealthy.
	pid(node int) int
	// awaitHealthy returns once every node serves and reaches the others.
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
	p.command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // Ctrl-C is for the checker.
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

const ringSize = 5

// ring is `annulus-node dev` with default settings. Its process, the supervisor, starts the nodes and scales the ring.
type ring struct {
	process
	program   string
	directory string
	nodes     int
	status    ringStatus
}

// ringStatus is the file status.json, which the supervisor keeps up to date.
type ringStatus struct {
	Settled bool
	Nodes   []struct {
		Pid     int
		Answers bool
	}
}

func (r *ring) start(directory string) error {
	// A copy, because the supervisor cannot restart nodes once a build has replaced its program.
	program := filepath.Join(directory, "annulus-node")
	if err := execute("", "cp", "--", r.program, program); err != nil {
		return err
	}
	r.program, r.directory, r.nodes = program, directory, ringSize
	return r.spawn(filepath.Join(directory, "supervisor.log"), r.program,
		"dev", "--nodes", strconv.Itoa(r.nodes), "--resp-port", strconv.Itoa(respPort), "--dir", directory)
}

func (r *ring) size() int         { return r.nodes }
func (r *ring) sizeMax() int      { return ringSize + 1 }
func (r *ring) pid(node int) int  { return r.status.Nodes[node].Pid }
func (r *ring) port(node int) int { return respPort + node }

// scale requests a size, and does not wait for it.
func (r *ring) scale(nodes int) error {
	r.nodes = nodes
	return execute("", r.program, "dev", "scale", strconv.Itoa(nodes), "--no-wait", "--dir", r.directory)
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

// awaitPeers reads from all three replicas of enough keys to involve every node. The keys do not exist, so nothing is repaired.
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
