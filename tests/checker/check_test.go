// Tests of the linearizability checker itself, on handwritten and random histories.

package main

import (
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
)

var (
	// strict accepts only linearizable histories.
	strict = checker{timeout: time.Minute}
	// lenient also tolerates a torn MGET: one that sees an unacknowledged MSET on only one of its two keys.
	lenient = checker{[]anomaly{tornMGET}, time.Minute}
)

// parse reads operations such as "1-4 SET 5 OK; 2-3 GET nil": call and return times, command, argument if any, and reply.
// The reply "?" is an unknown outcome, and "!" an error that guarantees that the operation had no effect.
func parse(text string) history {
	var h history
	for line := range strings.SplitSeq(text, ";") {
		words := strings.Fields(line)
		from, to, _ := strings.Cut(words[0], "-")
		call, _ := strconv.Atoi(from)
		ret, _ := strconv.Atoi(to)
		op := operation{call: time.Duration(call), ret: time.Duration(ret), reply: strings.ReplaceAll(words[len(words)-1], "nil", absent)}
		op.command = command(slices.Index(commandNames[:], words[1]))
		op.outcome = map[string]outcome{"?": unknown, "!": refused}[op.reply]
		if len(words) == 4 {
			op.argument = words[2]
		}
		h = append(h, op)
	}
	return h
}

const legal = "legal"

// examples are histories with their expected verdicts. Most are on a single key. UNLOCK deletes the key if it has the given value.
// MSET writes one value to a pair of keys, and MGET's reply has two values only if the keys differ.
//
// APPEND, READ, TRANSFER and AUDIT are transactions on several keys. Their argument is "exec" (MULTI and EXEC) or "watch" (with
// WATCH), followed by steps of the form /COMMAND:KEY:ARGUMENT. Their reply has one part for each step.
var examples = []struct{ name, want, history string }{
	{"read follows write", legal, "1-2 SET 5 OK; 3-4 GET 5; 5-6 DEL 1; 7-8 GET nil"},
	{"concurrent writes have either order", legal, "1-4 SET 5 OK; 2-3 SET 6 OK; 5-6 GET 5"},
	{"unknown write never happens", legal, "1-2 SET 5 OK; 3-4 SET 6 ?; 5-6 GET 5"},
	{"unknown write happens late", legal, "1-2 SET 5 ?; 3-4 SET 6 OK; 5-6 GET 6; 7-8 GET 5"},
	{"one client deletes a token", legal, "1-2 SET 5 OK; 3-6 DELCOUNT 0; 4-5 DELCOUNT 1"},
	{"two clients delete a token", violation, "1-2 SET 5 OK; 3-6 DELCOUNT 1; 4-5 DELCOUNT 1"},
	{"write is deleted without being counted", violation, "1-4 SET 5 OK; 2-3 DELCOUNT 0; 5-6 GET nil"},
	{"queued jobs are complete", legal, "1-2 PRODUCE 5 1; 3-6 PRODUCE 6 2; 4-5 CONSUME 5,6"},
	{"queued job is incomplete", violation, "1-4 PRODUCE 5 1; 2-3 CONSUME 5!"},
	{"job with a failed write is incomplete", legal, "1-4 PRODUCE 5 1?; 2-3 CONSUME 5!"},
	{"write follows a watched read", legal, "1-6 LOG watch/RPUSH:1:5/GET:0: 1/nil; 2-3 OVERWRITE plain/SET:0:7 OK; 4-5 READLOG plain/LRANGE:1: 5"},
	{"write overtakes a watched read", violation, "1-6 LOG watch/RPUSH:1:5/GET:0: 1/nil; 2-3 OVERWRITE plain/SET:0:7 OK; 4-5 READLOG plain/LRANGE:1: nil"},
	{"stale read", violation, "1-2 SET 5 OK; 3-4 SET 6 OK; 5-6 GET 5"},
	{"existing key reads as nil", violation, "1-2 INCR 1; 3-9 INCR ?; 4-5 GET nil"},
	{"deleted key returns", violation, "1-2 SET 5 OK; 3-4 DEL 1; 5-6 GET 5"},
	{"read from the future", violation, "1-2 GET 5; 3-4 SET 5 OK"},
	{"refused write takes effect", violation, "1-2 SET 5 !; 3-4 GET 5"},
	{"replicas disagree", violation, "1-2 SET 5 OK; 1-2 SET 6 OK; 3-4 GET 5; 5-6 GET 6"},

	{"counter", legal, "1-2 SET 100 OK; 3-6 INCR 102; 4-5 INCR 101; 7-8 INCR ?; 9-10 GET 102; 11-12 GET 103"},
	{"lost increment", violation, "1-4 INCR 1; 2-3 INCR 1"},
	{"unknown increment counts twice", violation, "1-2 INCR ?; 3-4 GET 2"},
	{"refused increment counts", violation, "1-2 INCR !; 3-4 GET 1"},
	{"write is lost to the first transaction", violation, "1-2 SET 5 OK; 3-6 INCR 6; 4-5 SET 100 OK; 7-8 GET 6"},
	{"repeated write undoes an increment", violation, "1-8 SET 100 OK; 2-3 GET 100; 4-5 INCR 101; 9-10 GET 100"},
	{"repeated write undoes a write", violation, "1-8 SET 5 OK; 2-3 GET 5; 4-5 SET 6 OK; 9-10 GET 5"},
	{"unknown write happens twice", violation, "1-2 SET 5 ?; 3-4 GET 5; 5-6 SET 6 OK; 7-8 GET 5"},

	{"lock changes hands", legal, "1-2 SETNX 5 1; 3-4 SETNX 6 0; 5-6 UNLOCK 6 0; 7-8 UNLOCK 5 1; 9-10 SETNX 7 1"},
	{"unknown lock may be held", legal, "1-2 SETNX 5 ?; 3-4 SETNX 6 0"},
	{"two holders", violation, "1-4 SETNX 5 1; 2-3 SETNX 6 1"},
	{"free lock is refused", violation, "1-2 SETNX 5 0"},
	{"unlock by another client", violation, "1-2 SETNX 5 1; 3-4 UNLOCK 6 1"},
	{"repeated DEL removes a lock", violation, "1-2 SETNX 5 1; 3-6 DEL 1; 4-5 SETNX 6 1; 7-8 GET nil"},

	{"appends", legal, "1-2 LRANGE nil; 3-6 RPUSH 5 2; 4-5 RPUSH 6 1; 7-8 RPUSH 7 ?; 9-10 LRANGE 6,5; 11-12 LRANGE 6,5,7"},
	{"lost append", violation, "1-2 RPUSH 5 1; 3-4 RPUSH 6 1"},
	{"duplicate append", violation, "1-2 RPUSH 5 ?; 3-4 LRANGE 5,5"},
	{"reordered appends", violation, "1-2 RPUSH 5 1; 3-4 RPUSH 6 2; 5-6 LRANGE 6,5"},

	{"pending SET is seen, then not", violation, "1-2 SET 5 OK; 3-8 SET 6 OK; 4-5 GET 6; 6-7 GET 5; 9-10 GET 6"},
	{"unknown DEL is seen, then not", violation, "1-2 SET 5 OK; 3-4 DEL ?; 5-6 GET nil; 7-8 GET 5"},
	{"old value after the acknowledgement", violation, "1-2 SET 5 OK; 3-6 SET 6 OK; 4-5 GET 6; 7-8 GET 5"},
	{"pending INCR is seen, then not", violation, "1-2 INCR 1; 3-8 INCR 2; 4-5 GET 2; 6-7 GET 1"},
	{"pending SET is read after it was overwritten", violation, "1-9 SET 100 OK; 2-3 INCR 101; 4-5 GET 100"},

	{"pair", legal, "1-2 MGET nil; 3-6 MSET 5 OK; 4-5 MSET 6 OK; 7-8 MGET 5"},
	{"MGET during MSET", string(tornMGET), "1-2 MSET 5 OK; 3-6 MSET 6 OK; 4-5 MGET 6,5; 7-8 MGET 6"},
	{"unknown MSET wrote one key", string(tornMGET), "1-2 MSET 5 ?; 3-4 MGET nil,5"},
	{"racing MSETs leave different values", violation, "1-4 MSET 5 OK; 2-3 MSET 6 OK; 5-6 MGET 5,6"},
	{"torn MGET has a stale half", violation, "1-2 MSET 5 OK; 3-4 MSET 6 OK; 5-8 MSET 7 OK; 6-7 MGET 7,5"},

	{"appends to two lists", legal, "1-4 APPEND exec/RPUSH:0:5/RPUSH:1:5 2/2; 2-3 APPEND exec/RPUSH:1:6/RPUSH:0:6 1/1; 5-6 READ exec/LRANGE:0:/LRANGE:1: 6,5/6,5"},
	{"unknown transaction happens late", legal, "1-2 APPEND exec/RPUSH:0:5/RPUSH:1:5 ?; 3-4 READ exec/LRANGE:0: nil; 5-6 READ exec/LRANGE:1: 5"},
	{"lists in different orders", violation, "1-4 APPEND exec/RPUSH:0:5/RPUSH:1:5 1/2; 2-3 APPEND exec/RPUSH:1:6/RPUSH:0:6 1/2"},
	{"write skew", violation, "1-4 APPEND watch/RPUSH:0:5/LRANGE:1: 1/nil; 2-3 APPEND watch/RPUSH:1:6/LRANGE:0: 1/nil"},
	{"unknown transaction is partial", violation, "1-2 APPEND exec/RPUSH:0:5/RPUSH:1:5 ?; 3-4 READ exec/LRANGE:0:/LRANGE:1: 5/nil"},
	{"aborted transaction takes effect", violation, "1-2 APPEND watch/RPUSH:0:5/RPUSH:1:5 !; 3-4 READ exec/LRANGE:0: 5"},
	{"transfers", legal, "1-2 TRANSFER exec/INCRBY:0:-5/INCRBY:1:5 -5/5; 3-4 TRANSFER exec/INCRBY:1:-7/INCRBY:2:7 ?; 5-6 AUDIT exec/GET:1:/GET:2:/GET:3: -2/7/nil"},
	{"audit sees half a transfer", violation, "1-4 TRANSFER exec/INCRBY:0:-5/INCRBY:1:5 -5/5; 2-3 AUDIT exec/GET:0:/GET:1: -5/nil"},
	{"stale audit", violation, "1-2 TRANSFER exec/INCRBY:0:-5/INCRBY:1:5 -5/5; 3-4 AUDIT exec/GET:0:/GET:1: nil/nil"},
	{"missing reply", violation, "1-2 AUDIT exec/GET:0:/GET:1: nil"},
}

func describe(v verdict) string {
	switch {
	case v.result == porcupine.Illegal:
		return violation
	case v.result == porcupine.Unknown:
		return inconclusive
	case len(v.anomalies) == 0:
		return legal
	}
	return string(v.anomalies[0])
}

func TestExamples(t *testing.T) {
	for _, example := range examples {
		h := parse(example.history)
		if got := describe(lenient.check(h)); got != example.want {
			t.Errorf("%s: got %s, want %s", example.name, got, example.want)
		}
		if got := describe(strict.check(h)); (got == legal) != (example.want == legal) {
			t.Errorf("%s: got %s without tolerance", example.name, got)
		}
	}
}

// An excerpt is a shortened history that still proves a violation. Its first operation, unknownStart, allows any initial value.
func TestExcerptOmitsUnrelatedOperations(t *testing.T) {
	h := parse("1-2 INCR 1; 3-4 INCR 2; 5-6 GET 2; 7-8 INCR 3; 9-10 GET 3; 11-12 GET nil; 13-14 INCR 4")
	want := append(history{{command: unknownStart, call: -2, ret: -1}}, parse("9-10 GET 3; 11-12 GET nil")...)
	if got := excerpt(h); !slices.Equal(got, want) {
		t.Errorf("got\n%swant\n%s", got, want)
	}
}

// randomLegalHistory executes random commands one by one, then widens their time intervals and marks some writes as unknown.
func randomLegalHistory(random *rand.Rand, commands []command) history {
	var h history
	value := absent
	for i := range 12 {
		at := time.Duration(100 + 10*i)
		op := operation{command: commands[random.IntN(len(commands))]}
		op.call, op.ret = at-time.Duration(random.IntN(30)), at+time.Duration(random.IntN(30))
		if op.command == set || op.command == setNX {
			op.argument = strconv.Itoa((i + 1) * valueStep)
		}
		next, _ := apply(value, op)
		if op.reply = next; op.command == setNX {
			op.reply = map[bool]string{true: "1", false: "0"}[value == absent]
		}
		if !op.command.isRead() && random.IntN(5) == 0 {
			op.outcome = unknown
		}
		h, value = append(h, op), next
	}
	return h
}

// The reductions are the ways in which excerpt shortens a history: it drops the end, the beginning, or an operation that no
// other operation depends on.
func TestReductionsKeepLegalHistoriesLegal(t *testing.T) {
	for seed := range uint64(300) {
		h := randomLegalHistory(rand.New(rand.NewPCG(seed, 0)), workloads[seed%2].commands)
		reductions := []history{h}
		for i, op := range h {
			reductions = append(reductions, h.until(op.ret), h.since(op.call))
			if op.isReadOnly() || h.isUnobserved(op) {
				reductions = append(reductions, slices.Delete(slices.Clone(h), i, i+1))
			}
		}
		for _, reduced := range reductions {
			if strict.search(reduced) != porcupine.Ok {
				t.Fatalf("seed %d: an illegal reduction:\n%s", seed, reduced)
			}
		}
	}
}

func TestErrorsHaveTheDocumentedOutcomes(t *testing.T) {
	for _, c := range []struct {
		command command
		message string
		want    outcome
	}{
		{set, "CLUSTERDOWN x", unknown}, {del, "CLUSTERDOWN x", unknown}, {incr, "CLUSTERDOWN x", refused},
		{unlock, "UNCERTAIN x", unknown}, {set, "OVERLOADED x", refused}, {mset, "OVERLOADED x", unknown},
		{rpush, "TRYAGAIN x", refused}, {incr, "IOERR x", unknown}, {transfer, "CLUSTERDOWN x", refused},
		{appendLists, "CLUSTERDOWN x", refused}, {logWatched, "CLUSTERDOWN x", refused}, {overwrite, "CLUSTERDOWN x", unknown},
	} {
		if got, err := outcomeOf(c.command, c.message); got != c.want || err != nil {
			t.Errorf("%s, %s: got %d, %v", c.command, c.message, got, err)
		}
	}
	if _, err := outcomeOf(incr, "WRONGTYPE x"); err == nil {
		t.Error("an unexpected error was accepted")
	}
}

// Each case modifies the results of a passing run. Its map key is part of the expected error, or "" if the run must still pass.
func TestRunFailsOnViolationsOrInsufficientEvidence(t *testing.T) {
	for want, mutate := range map[string]func(*scenario, *report, *tally){
		"":             func(*scenario, *report, *tally) {},
		"too few":      func(_ *scenario, _ *report, t *tally) { t.writes = 3 },
		"succeeded":    func(_ *scenario, _ *report, t *tally) { t.unknown = 5000 },
		"no pause":     func(_ *scenario, r *report, _ *tally) { clear(r.faults) },
		"timed out":    func(_ *scenario, _ *report, t *tally) { t.findings[inconclusive]++ },
		"violate":      func(_ *scenario, _ *report, t *tally) { t.findings[violation]++ },
		"no violation": func(s *scenario, _ *report, _ *tally) { s.expectsViolation = true },
	} {
		s := scenario{workloads: workloads[:1], faults: []fault{pause}}
		r := newReport(s, t.TempDir())
		r.addFault(pause, event{})
		tally := r.tallies[workloads[0].name]
		tally.reads, tally.writes = 1000, 1000
		mutate(&s, r, tally)
		if err := r.result(s); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestTimedOutCheckIsInconclusive(t *testing.T) {
	// The search has to try every subset of the writes before it can reject the read.
	h := parse("3-4 GET 1")
	for i := range 50 {
		h = append(h, parse("1-2 SET "+strconv.Itoa(100+i)+" ?")...)
	}
	if got := describe(checker{lenient.tolerated, time.Millisecond}.check(h)); got != inconclusive {
		t.Errorf("got %s", got)
	}
}

func TestManyUnknownTransactionsDoNotTimeOut(t *testing.T) {
	h := parse("1-2 APPEND exec/RPUSH:0:5/RPUSH:1:5 ?; 3-4 READ exec/LRANGE:0:/LRANGE:1: 5/5")
	for i := range 50 {
		h = append(h, parse("1-2 APPEND exec/RPUSH:0:"+strconv.Itoa(100+i)+" ?")...)
	}
	if got := describe(strict.check(h)); got != legal {
		t.Errorf("got %s", got)
	}
}

// filter generates the iptables rules that cut one node off from its peers.
func TestFilterPassesOnlyConnectionsBetweenOtherNodes(t *testing.T) {
	// The table has the format of /proc/net/tcp. Port 0x2329 (9001) is the peer port of node 0, and 0x232A that of node 1.
	// The last connection is from the isolated node, and differs from the first only in its source address.
	table := `sl local_address rem_address st tx_queue:rx_queue tr:when retrnsmt uid timeout inode
0: 0201007F:8001 0100007F:232A 01 0:0 0:0 0 0 0 11
1: 0100007F:8002 0100007F:2329 01 0:0 0:0 0 0 0 12
2: 0001007F:8001 0100007F:232A 01 0:0 0:0 0 0 0 13
`
	want := `*filter
-A INPUT -p tcp -s 127.0.0.1 --sport 9002 -d 127.0.1.2 --dport 32769 -j ACCEPT
-A INPUT -p tcp -s 127.0.1.2 --sport 32769 -d 127.0.0.1 --dport 9002 -j ACCEPT
-A INPUT -p tcp --dport 9001:9006 -j DROP
-A INPUT -p tcp --sport 9001:9006 -j DROP
COMMIT
`
	allowedInodes, isolatedNode, nodeCount := []string{"11", "12"}, 0, 6
	if got := filter(table, allowedInodes, isolatedNode, nodeCount); got != want {
		t.Errorf("got\n%s", got)
	}
}

func TestExactCountNeedsEachNumberOnce(t *testing.T) {
	if !isExactCount(3, []int64{2, 3, 1}) {
		t.Error("replies in another order were rejected")
	}
	for name, replies := range map[string][]int64{"an unacknowledged": {1, 2}, "a repeated": {1, 3}, "a lost": {1, 2, 2, 3}} {
		if isExactCount(3, replies) {
			t.Errorf("%s increment was not noticed", name)
		}
	}
}
