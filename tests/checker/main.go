// The checker runs clients against real Annulus nodes under faults, and checks the history of each key with Porcupine.
// It re-executes itself in a sandbox: new network, process and mount namespaces, which confine the faults. See README.md.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/redis/go-redis/v9/logging"
)

// checkTimeout limits how long Porcupine may take to check one history.
const checkTimeout = 30 * time.Second

type options struct {
	scenarios []scenario
	directory string
}

func main() {
	o, err := parseFlags(os.Args[1:])
	code := 0
	switch {
	case err != nil:
	case isInSandbox():
		err = run(o)
	default:
		code, err = runInSandbox()
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "checker:", err)
		code = 1
	}
	os.Exit(code)
}

func parseFlags(arguments []string) (options, error) {
	flags := flag.NewFlagSet("checker", flag.ExitOnError)
	node := flags.String("node", "annulus-node", "path of the annulus-node binary")
	shim := flags.String("shim", "", "path of the library built from tests/faults/shim.c; run.sh sets it")
	delay := flags.String("delay", "", "path of the program built from tests/faults/delay.c; run.sh sets it")
	directory := flags.String("out", os.TempDir(), "parent directory for the data, logs and findings of each run")
	minutes := flags.Float64("minutes", 0, "minimum duration of the scenario annulus; with 0, the default faults omit slow-read")
	rate := flags.Float64("rate", 200, "operations per second of all clients together")
	consistency := flags.String("consistency", "", "arguments of ANNULUS CONSISTENCY for the scenario annulus, such as \"2 2 STRICT\"")
	threads := flags.Int("threads", 4, "runtime threads of each node in the scenario annulus; the other scenarios use one")
	scenarioNames := flags.String("scenarios", "redis,weak,healthy,annulus,failover", "scenarios to run")
	workloadNames := flags.String("workloads", "register,mixed,list,lock,pair,append,bank,order,watch", "workloads of the scenario annulus")
	faultNames := flags.String("faults", "pause,long-pause,kill,restart,partition,scale,no-connect,cut-link,slow-sync,slow-read,disk-error,stutter,clock-step",
		"faults of the scenarios annulus and failover")
	failovers := flags.Int("failovers", 1, "number of times that the scenario failover injects each kind of fault")
	failoverNodes := flags.Int("failover-nodes", 3, "number of nodes in the scenario failover")
	stallMax := flags.Duration("stall-max", 0, "fail the scenario failover if a request takes longer than this; for a quiet machine")
	anomalyNames := flags.String("tolerate", "torn-mget", "anomalies that are counted, but do not fail the run; may be empty")
	_ = flags.Parse(arguments) // It exits after an error.

	chosenWorkloads, workloadError := choose(*workloadNames, workloads, func(w workload) string { return w.name })
	// requiredFaults lists the faults that even the shortest run injects.
	faults, faultError := choose(*faultNames, requiredFaults, func(f fault) string { return string(f) })
	if *minutes == 0 && *faultNames == flags.Lookup("faults").DefValue {
		// Writing the cold keys takes too long for the shortest run.
		faults = slices.DeleteFunc(faults, func(f fault) bool { return f == slowRead })
	}
	// A torn MGET returns the values of different MSETs, which is allowed while one of the MSETs is unacknowledged.
	tolerated, anomalyError := choose(*anomalyNames, []anomaly{tornMGET}, func(a anomaly) string { return string(a) })
	nodeFaults := slices.DeleteFunc([]fault{kill, pause, longPause, restart}, func(f fault) bool { return !slices.Contains(faults, f) })
	strict, lenient := checker{timeout: checkTimeout}, checker{tolerated, checkTimeout}
	scenarios, scenarioError := choose(*scenarioNames, []scenario{
		// A control: a single Redis server must pass, with no anomaly tolerated.
		{
			name: "redis", system: &redisServer{}, workloads: append(slices.Clip(workloads), tokenWorkload), faults: []fault{pause, pause},
			duration: 8 * time.Second, rate: 2000, checker: strict,
		},
		// A control: with r = w = 1, the checker must find a violation in the first workload, "register".
		{
			name: "weak", system: &ring{program: *node, nodes: ringSize}, workloads: workloads[:1], faults: []fault{partition},
			duration: 2 * time.Minute, rate: 200, checker: lenient, consistency: "1 1 STRICT", expectsViolation: true,
		},
		// Races are frequent at this rate, and DEL must count exactly.
		{
			name: "healthy", system: &ring{program: *node, nodes: ringSize}, faults: slices.Repeat([]fault{none}, 8),
			workloads: append(slices.Clip(pipelineWorkloads), tokenWorkload), rate: 600, checker: strict,
		},
		// The actual test.
		{
			name: "annulus", workloads: chosenWorkloads, faults: faults,
			system:   &ring{program: *node, nodes: ringSize, threads: *threads, shim: *shim, delayProgram: *delay, hasSmallMemory: slices.Contains(faults, slowRead)},
			duration: time.Duration(*minutes * float64(time.Minute)), rate: *rate, checker: lenient, consistency: *consistency,
		},
		{
			name: "failover", system: &ring{program: *node, nodes: *failoverNodes},
			faults: slices.Repeat(nodeFaults, max(*failovers, 1)), failover: &failover{stallMax: *stallMax},
		},
	}, func(s scenario) string { return s.name })
	scenarios = slices.DeleteFunc(scenarios, func(s scenario) bool { return len(s.faults) == 0 })
	err := errors.Join(workloadError, faultError, anomalyError, scenarioError)
	switch {
	case err != nil:
	case flags.NArg() > 0:
		err = fmt.Errorf("unexpected argument %q", flags.Arg(0))
	case len(scenarios) == 0 || len(chosenWorkloads) == 0 || len(faults) == 0:
		err = errors.New("a run needs at least one scenario, one workload and one fault")
	case *failoverNodes < 3:
		err = errors.New("-failover-nodes must be at least 3")
	case !(1 <= *rate && *rate <= 100_000):
		err = errors.New("-rate must be between 1 and 100000")
	}
	return options{scenarios, *directory}, err
}

// choose returns the choices whose names are in a comma-separated list.
func choose[T any](list string, choices []T, nameOf func(T) string) ([]T, error) {
	names := strings.FieldsFunc(list, func(r rune) bool { return r == ',' })
	for _, name := range names {
		if !slices.ContainsFunc(choices, func(choice T) bool { return nameOf(choice) == name }) {
			return nil, fmt.Errorf("unknown name %q; -help lists the valid ones", name)
		}
	}
	return slices.DeleteFunc(slices.Clone(choices), func(choice T) bool { return !slices.Contains(names, nameOf(choice)) }), nil
}

func run(o options) error {
	logging.Disable()
	if err := errors.Join(prepareSandbox(), os.MkdirAll(o.directory, 0o755)); err != nil {
		return err
	}
	directory, err := os.MkdirTemp(o.directory, time.Now().UTC().Format("checker-20060102-150405-"))
	if err != nil {
		return err
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	var failed []string
	for _, s := range o.scenarios {
		fmt.Printf("\n--- %s\n", s.name)
		start := time.Now()
		if err := s.run(ctx, filepath.Join(directory, s.name)); err != nil {
			fmt.Printf("FAILED after %.0f s:\n%v\n", time.Since(start).Seconds(), err)
			failed = append(failed, s.name)
		} else {
			fmt.Printf("passed in %.0f s\n", time.Since(start).Seconds())
		}
		if ctx.Err() != nil {
			break
		}
	}
	fmt.Printf("\nHistories, fault timelines and logs are in %s\n", directory)
	if len(failed) > 0 {
		return fmt.Errorf("failed: %s", strings.Join(failed, ", "))
	}
	return nil
}
