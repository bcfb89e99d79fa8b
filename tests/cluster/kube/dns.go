package main

import (
	"github.com/coredns/coredns/core/dnsserver"
	"github.com/coredns/coredns/coremain"
	_ "github.com/coredns/coredns/plugin/errors"
	_ "github.com/coredns/coredns/plugin/health"
	_ "github.com/coredns/coredns/plugin/kubernetes"
	_ "github.com/coredns/coredns/plugin/ready"
	_ "github.com/coredns/coredns/plugin/template"
)

// runDNS runs CoreDNS for a cluster that has no access to outside networks. It resolves the cluster's own names,
// returns NXDOMAIN for all other names, and forwards no queries.
func runDNS() {
	// Plugins see a query in this order. The last one, template, returns
	// NXDOMAIN immediately for any name outside the cluster.
	dnsserver.Directives = []string{"health", "ready", "errors", "kubernetes", "template"}
	coremain.Run()
}
