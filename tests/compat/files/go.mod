// Only pins JuiceFS, which is built with its own go.mod and go.sum.
module braid.test/files

go 1.26.0

require github.com/juicedata/juicefs v1.4.1
