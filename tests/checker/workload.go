package main

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
)

// workload is a mix of commands on a series of keys.
type workload struct {
	name string
	// commands are drawn with equal probability. The first must be a read, because it is also used for the final
	// reads that follow all other operations on a key.
	commands []command
}

var workloads = append([]workload{
	{"register", []command{get, get, get, get, set, set, set, del}},
	{"mixed", []command{get, get, get, get, set, set, incr, incr, incr, setNX, del}},
	{"list", []command{lrange, rpush}},
	{"lock", []command{get, setNX, setNX}},
	{"pair", []command{mget, mset}},
	// These two run transactions over several hash slots. audit reads all accounts, and transfer moves an amount between two.
	{"append", []command{readLists, appendLists, appendLists}},
	{"bank", []command{audit, transfer, transfer}},
}, pipelineWorkloads...)

// historyLengths are the possible numbers of operations on one key. After that many, the key is retired, and the clients
// move on to a new key. Short histories expose races on new keys, before a later write hides their result. Long histories
// test longer sequences of operations.
var historyLengths = []int{2, 3, 3, 4, 6, 6, 12, 24, 56}

// valueStep keeps written values so far apart that INCR cannot reach one from another.
const valueStep = 100

// key is a key that clients use, or have used.
type key struct {
	name     string
	workload workload
	length   int // number of operations after which the key is retired
	started  int // number of operations that have started
	history  history
}

// keySeries hands out the operations of one workload, on one key after the other.
type keySeries struct {
	workload workload
	mutex    sync.Mutex
	current  *key
	keyCount int
	// retired are the keys whose operations have all returned.
	retired []*key
	// locks are the lock values that clients may hold on the current key, by node.
	locks map[int]string
}

// start chooses the next operation of the client at a node. A client that may hold the lock releases it, with DEL or with
// unlock, a compare-and-delete script.
func (s *keySeries) start(node int) (*key, operation) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.current == nil || s.current.started == s.current.length {
		s.keyCount++
		name := fmt.Sprintf("%s-%d", s.workload.name, s.keyCount)
		s.current = &key{name: name, workload: s.workload, length: pick(historyLengths)}
		s.locks = map[int]string{}
	}
	s.current.started++
	op := newOperation(pick(s.workload.commands), s.current.started*valueStep)
	if held, isHeld := s.locks[node]; isHeld {
		delete(s.locks, node)
		return s.current, pick([]operation{{command: del}, {command: unlock, argument: held}})
	}
	return s.current, op
}

// newOperation returns an operation for a command. Commands that write no value ignore value.
func newOperation(c command, value int) operation {
	switch {
	case c == readLog, c == overwrite, c == logWatched:
		return operation{command: c, argument: drawWatchOperation(c, value)}
	case c.isTransaction():
		return operation{command: c, argument: drawTransaction(c, value)} // random steps, encoded as text
	case slices.Contains([]command{set, setNX, rpush, mset, produce}, c):
		return operation{command: c, argument: strconv.Itoa(value)}
	}
	return operation{command: c}
}

// finish records an operation that has returned.
func (s *keySeries) finish(k *key, op operation) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	mayHoldLock := op.command == setNX && (op.reply == "1" || op.outcome == unknown)
	if s.workload.name == "lock" && k == s.current && mayHoldLock {
		s.locks[op.node] = op.argument
	}
	if k.history = append(k.history, op); len(k.history) == k.length {
		s.retired = append(s.retired, k)
	}
}

func (s *keySeries) addFinalRead(k *key, op operation) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	k.history = append(k.history, op)
}

// takeRetired returns the keys that were retired since the last call. If the clients have stopped, it includes the
// current key.
func (s *keySeries) takeRetired(clientsHaveStopped bool) []*key {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	keys := s.retired
	if clientsHaveStopped && s.current != nil && len(s.current.history) < s.current.length {
		keys = append(keys, s.current)
	}
	s.retired = nil
	return keys
}

func pick[T any](choices []T) T { return choices[rand.IntN(len(choices))] }
