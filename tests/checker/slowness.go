package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"strconv"
	"strings"
	"time"
)

// The faults of a slow node or link, which make the other nodes choose other first replicas. slowSync has such a variant too.
const (
	throttle   fault = "throttle"
	slowNode   fault = "slow-node"
	slowLink   fault = "slow-link"
	packetLoss fault = "packet-loss"
)

var slowFaults = []fault{throttle, slowNode, slowLink, packetLoss}

// packetDelayMs is added to each direction. It is also the number of the netfilter queue of tests/faults/delay.c.
const packetDelayMs = 15

// injectSlowness makes a node or a link slow for long enough to be marked. The marks end during later faults. It returns details for
// the timeline.
func injectSlowness(ctx context.Context, f fault, r *ring, node int) (string, error) {
	duration := randomDuration(2500*time.Millisecond, 5*time.Second)
	switch f {
	case throttle:
		return "", stutterProcess(ctx, r.pid(node), 50*time.Millisecond, duration)
	case packetLoss:
		return "", applyRules(ctx, nodeRules(node, "-m statistic --mode random --probability 0.1 -j DROP"), duration)
	}
	enqueue := fmt.Sprintf("-j NFQUEUE --queue-num %d", packetDelayMs)
	if f == slowNode {
		return "", delayPackets(ctx, r, nodeRules(node, enqueue), duration)
	}
	peer := randomPeer(r, node)
	return fmt.Sprintf(" to node-%d", peer), delayPackets(ctx, r, linkRules(node, peer, enqueue), duration)
}

func randomPeer(r *ring, node int) int { return (node + 1 + rand.IntN(r.size()-1)) % r.size() }

// delayPackets installs rules that queue packets, and runs the program that releases them.
func delayPackets(ctx context.Context, r *ring, rules string, duration time.Duration) (err error) {
	command := exec.Command(r.delayProgram, strconv.Itoa(packetDelayMs))
	output, err := command.StdoutPipe()
	if err != nil {
		return err
	}
	if err := command.Start(); err != nil {
		return fmt.Errorf("delaying packets needs -delay: %w", err)
	}
	defer func() {
		err = errors.Join(err, command.Process.Kill())
		_ = command.Wait() // It reports the signal.
	}()
	if _, err := bufio.NewReader(output).ReadString('\n'); err != nil {
		return fmt.Errorf("starting %s: %w", r.delayProgram, err)
	}
	return applyRules(ctx, rules, duration)
}

// nodeRules returns iptables rules that apply an action to all packets between a node and its peers.
func nodeRules(node int, action string) string {
	return rulesFor(action, fmt.Sprint("-s 127.0.1.", node), fmt.Sprint("-d 127.0.1.", node),
		fmt.Sprint("--dport ", peerPort+node), fmt.Sprint("--sport ", peerPort+node))
}

// linkRules returns iptables rules that apply an action to all packets between two nodes.
func linkRules(a, b int, action string) string {
	connection := func(client, server int) string {
		return rulesFor(action, fmt.Sprintf("-s 127.0.1.%d --dport %d", client, peerPort+server),
			fmt.Sprintf("-d 127.0.1.%d --sport %d", client, peerPort+server))
	}
	return connection(a, b) + connection(b, a)
}

func rulesFor(action string, matches ...string) string {
	var rules strings.Builder
	for _, match := range matches {
		fmt.Fprintf(&rules, "-A INPUT -p tcp %s %s\n", match, action)
	}
	return rules.String()
}
