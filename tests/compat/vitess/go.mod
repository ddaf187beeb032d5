// Only pins the module whose tests run, which is built with its own go.mod and go.sum.
module braid.test/vitess

go 1.26.8

require vitess.io/vitess v0.24.4
