// Only pins the module that this package is copied into, which is built with its own go.mod and go.sum.
module braid.test/testserver

go 1.27.0

require k8s.io/apiserver v0.38.0
