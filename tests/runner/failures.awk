#!/usr/bin/awk -f
# Reads the output of `cargo test` or nextest, and prints the command that reruns each failed test. `part` is the make target
# that ran them.
/^failures:$/ { count = 0; listed = 1; next }
listed && /^    [^ ]+$/ { names[++count] = $1 }
/^test result:/ { listed = 0 }
/to rerun pass `/ {
	for (i = 1; i <= count; i++) printf (part ~ /^e2e/ ? "  make e2e ONLY=%s\n" : "  %s\n"), names[i]
	count = 0
}
/^ +Summary \[/ { summary = 1 }
summary && /^ +(FAIL|TIMEOUT|SIG[A-Z]+) \[/ {
	if (part == "outage" && sub(/^full_disk::outage::/, "", $NF)) printf "  make outage ONLY=%s\n", $NF
	else printf "  make %s ONLY='-- --exact %s'\n", part, $NF
}
