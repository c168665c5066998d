// The Clerk on more native keys than the cache holds. All rows and pairs share one load.

package main

import "strings"

func ycsbScenario() scenario {
	s := scenario{size: 10_000_000, followers: 2, memoryMiB: 4096, keepsServers: true, pause: 1,
		load: preload("--keys # " + deepClerk)}
	add := func(workload, title, flags string) {
		s.rows = append(s.rows, row{
			name: "10m-" + workload, title: title + ", # keys", oursOnly: true,
			cost: costRate, moreCosts: []cost{costP99, costCPU, costClient},
			run: func(t *trial) (sample, error) { return t.runNative(flags, workload, 10) },
		})
	}
	add("put", "puts of the Clerk, 4,096 in flight", deepClerk)
	for _, letter := range []string{"a", "b", "c", "e"} {
		add("ycsb-"+letter, "YCSB "+strings.ToUpper(letter)+", 256 in flight", "--target clerk --in-flight 256")
	}
	return s
}
