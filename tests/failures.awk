#!/usr/bin/awk -f
# Reads the output of `cargo test` or nextest, and prints the command that reruns each failed test. If `part` is e2e or life, the tests need
# a Kubernetes cluster.
/^failures:$/ { count = 0; listed = 1; next }
listed && /^    [^ ]+$/ { names[++count] = $1 }
/^test result:/ { listed = 0 }
/to rerun pass `/ {
	split($0, parts, "`")
	sub(/-p [^ ]+ /, "", parts[2])
	for (i = 1; i <= count; i++) {
		if (part == "e2e" || part == "life") printf "  make e2e ONLY=%s\n", names[i]
		else printf "  make unit ONLY='%s -- --exact %s'\n", parts[2], names[i]
	}
	count = 0
}
/^ +Summary \[/ { summary = 1 }
summary && /^ +(FAIL|TIMEOUT|SIG[A-Z]+) \[/ { printf "  make unit ONLY='-- --exact %s'\n", $NF }
