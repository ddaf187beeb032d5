#!/bin/sh
# Runs programs that were written for etcd against braid, while its servers end and come back.
#
#   tests/compat/run.sh BRAID          all of them
#   tests/compat/run.sh BRAID go node  these, of: go java node python rust calls grpcproxy patroni juicefs seaweedfs vitess kubernetes apiserver kubeadm chart quota tenant upgrade
#   tests/compat/run.sh --tools        only looks whether everything is installed
#
# `upgrade` replaces the servers of a released braid, whose path is in RELEASED, by this one.
# What they need is fetched by the lock files beside them, and kept in $BRAID_CACHE/compat.
set -eu
[ $# -gt 0 ] || { sed -n '2,/^set/s/^# \{0,1\}//p' "$0"; exit 2; }

missing=
for tool in go java javac mvn node npm python3; do
    command -v "$tool" >/dev/null 2>&1 || missing="$missing $tool"
done
[ -z "$missing" ] || { echo "compat: install what is missing:$missing" >&2; exit 1; }
[ "$1" != --tools ] || exit 0

braid=$(realpath "$1")
[ -z "${RELEASED:-}" ] || RELEASED=$(realpath "$RELEASED")
shift
cd "$(dirname "$0")"
[ $# -gt 0 ] || set -- go java node python rust calls grpcproxy patroni juicefs seaweedfs vitess kubernetes apiserver kubeadm chart quota tenant upgrade

work=${BRAID_CACHE:-$HOME/.cache/braid}/compat
mkdir -p "$work"
go build -o "$work/" ./drive

# Calls a program while each server is restarted and killed in turn, on regions cut between what it uses.
rounds() {
    name=$1
    shift
    "$work/drive" --braid "$braid" --regions "$name/c,$name/lock,$name/records/g" --restart "$@"
}

run_go() {
    go build -o "$work/rounds-go" ./go
    "$work/drive" --braid "$braid" --regions c,lock,m,records/,records/m --tls --restart --reshape "$work/rounds-go"
}

java_libraries() {
    mvn -B -q -Dstyle.color=never -f java/pom.xml dependency:copy-dependencies -DoutputDirectory="$work/java/lib" -DbuildDirectory="$work/java"
}

run_java() {
    java_libraries
    javac -cp "$work/java/lib/*" -d "$work/java/classes" java/Rounds.java
    rounds java java -Dslf4j.internal.verbosity=ERROR -cp "$work/java/classes:$work/java/lib/*" Rounds
}

node_libraries() {
    mkdir -p "$work/node"
    cp node/* calls/node/* "$work/node"
    npm --prefix "$work/node" ci --no-audit --no-fund --loglevel=error >/dev/null
}

run_node() {
    node_libraries
    rounds node node "$work/node/rounds.js"
}

run_python() {
    python3 -m pip install --quiet --root-user-action=ignore --no-deps --upgrade --target "$work/python" -r python/requirements.txt
    # The messages of this old client can be read only by protobuf's own Python.
    PYTHONPATH=$work/python PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION=python rounds python python3 python/rounds.py
}

# cargo has built it beside braid.
run_rust() {
    rounds rust "$(dirname "$braid")/examples/compat"
}

# The same ten calls with gRPC of each language, and what it makes of etcd's messages.
run_calls() {
    calls=$work/calls protos=$PWD/../../proto/proto
    mkdir -p "$calls/python" "$calls/cpp"
    go build -o "$calls/calls-go" ./calls/go
    java_libraries
    javac -cp "$work/java/lib/*" -d "$work/java/classes" calls/java/Calls.java
    node_libraries
    python3 -m pip install --quiet --root-user-action=ignore --no-deps --upgrade --target "$calls/python" -r calls/python/requirements.txt
    PYTHONPATH=$calls/python python3 -m grpc_tools.protoc -I "$protos" --python_out="$calls/python" --grpc_python_out="$calls/python" \
        etcd/auth.proto etcd/kv.proto etcd/rpc.proto etcd/lock.proto
    rm -f "$calls/calls-cpp"
    if command -v grpc_cpp_plugin >/dev/null && pkg-config --exists grpc++ protobuf; then
        protoc -I "$protos" --cpp_out="$calls/cpp" --grpc_out="$calls/cpp" --plugin=protoc-gen-grpc="$(command -v grpc_cpp_plugin)" \
            etcd/auth.proto etcd/kv.proto etcd/rpc.proto etcd/lock.proto
        # shellcheck disable=SC2046 # these are several words
        g++ -std=c++17 -I "$calls/cpp" -o "$calls/calls-cpp" calls/cpp/calls.cc "$calls"/cpp/etcd/*.cc $(pkg-config --cflags --libs grpc++ protobuf)
    fi
    "$work/drive" --braid "$braid" --regions calls/b,calls/lock sh calls/compare.sh "$work" "$protos"
}

# Watches through etcd's grpc-proxy. With the smallest memory for requests, a delete of 12 MB is too large for them.
run_grpcproxy() {
    etcd
    go build -o "$work/" ./grpcproxy
    "$work/drive" --braid "$braid" --regions small/2,small/5,small/8,deleted/3 --flags --request-memory-bytes=16MiB \
        "$work/grpcproxy" "$work/etcd"
}

run_patroni() {
    if [ -x /usr/bin/patroni ] && ls /usr/lib/postgresql/*/bin/postgres >/dev/null 2>&1; then
        "$work/drive" --braid "$braid" --restart python3 patroni/rounds.py
    else
        echo "Patroni: left out, because the packages patroni and postgresql are not installed"
    fi
}

run_juicefs() {
    sh files/juicefs.sh "$braid" "$work"
}

run_seaweedfs() {
    if command -v weed >/dev/null; then
        "$work/drive" --braid "$braid" --regions seaweedfs./rounds/1,seaweedfs./rounds/1/gone,seaweedfs./rounds/2,seaweedfs./rounds/5 \
            --restart --reshape python3 files/rounds.py seaweedfs weed
    else
        echo "SeaweedFS: left out, because weed is not installed; conda-forge has it in the package seaweedfs"
    fi
}

# The tests of Vitess's topology server. They start their own servers, with etcd's flags, through the `etcd` in the PATH.
run_vitess() {
    mkdir -p "$work/vitess"
    ln -sf "$braid" "$work/vitess/etcd"
    # An older Go fetches the one that Vitess needs.
    vitess=$(cd vitess && GOTOOLCHAIN=auto go mod download vitess.io/vitess &&
        GOTOOLCHAIN=auto go list -m -f '{{.Dir}}' vitess.io/vitess)
    (cd "$vitess" && GOTOOLCHAIN=auto go test -c -o "$work/vitess/topo.test" ./go/vt/topo/etcd2topo)
    log=$work/vitess/topo.log
    # The test that is skipped needs vtctldclient, which is most of Vitess.
    if ! PATH=$work/vitess:$PATH "$work/vitess/topo.test" -test.v -test.timeout 5m -test.skip GetTabletsPartialResults >"$log" 2>&1 ||
        ! grep -aq '^--- PASS: TestEtcd2Topo ' "$log"; then
        echo "compat: Vitess's topology tests have failed; see $log" >&2
        exit 1
    fi
    echo "Vitess: $(grep -ac '^--- PASS' "$log") topology tests passed"
}

# etcd itself, for whatever must come out the same on both.
etcd() {
    go build -o "$work/etcd" go.etcd.io/etcd/server/v3
}

# Copies a module of Kubernetes to where its tests may write beside themselves.
module() {
    go mod download "k8s.io/$1"
    rm -rf "${work:?}/$1"
    cp -r "$(go list -m -f '{{.Dir}}' "k8s.io/$1")" "$work/$1"
    chmod -R u+w "$work/$1"
}

# Runs the tests of a folder of Kubernetes on etcd, then on braid. Many at a time, because those that wait for the cluster
# count as running. As many must pass on both. If `only` is set, it chooses the tests.
same() {
    dir=$1 program=$2 skip=$3 regions=$4 before=''
    shift 4
    for server in "$work/etcd" "$braid"; do
        log=$work/$program-$(basename "$server").log
        if ! (cd "$dir" && "$work/drive" --braid "$braid" --server "$server" --regions "$regions" --tls --plain "$@" \
            --flags --watch-progress-notify-interval=1s \
            "$work/$program" -test.v -test.timeout 30m -test.parallel 16 -test.run "${only:-}" -test.skip "$skip") >"$log" 2>&1; then
            grep -a -e '^ *--- FAIL' -e '^drive:' "$log" >&2
            echo "compat: $program failed on $(basename "$server"); see $log" >&2
            exit 1
        fi
        passed=$(grep -a -c '^ *--- PASS' "$log") || true
        echo "Kubernetes' $program on $(basename "$server"): $passed tests passed"
        if [ "$passed" = 0 ] || [ "${before:-$passed}" != "$passed" ]; then
            echo "compat: ${before:-0} tests of $program passed on etcd; see $log" >&2
            exit 1
        fi
        before=$passed
    done
}

# Kubernetes' tests of its storage and of the cache before it, each of which gets the whole cluster, but not a new one.
run_kubernetes() {
    etcd
    # An older Go fetches the one that Kubernetes needs.
    export GOTOOLCHAIN=auto
    (cd kubernetes/testserver && module apiserver)
    storage=$work/apiserver/pkg/storage
    cp kubernetes/testserver/testserver.go "$storage/etcd3/testserver/test_server.go"
    (cd "$storage" && go test -c -o "$work/storage.test" ./etcd3 && go test -c -o "$work/cacher.test" ./cacher)
    (cd "$storage" && go test -c -o "$work/delegator.test" ./cacher/delegator)
    # The cache runs these tests with several settings.
    cached=TestWatch/WatchCacheStallResume/WatchWithoutPrevKV
    # They count on the first revisions of a new cluster,
    skip='TestTooLargeResourceVersionErrorForWatchList|TestWatch/WatchSemantics/sendInitialEvents=false,_RV=1$'
    skip="$skip|TestWatch/RangeStream/WatchSemantics/sendInitialEvents=false,_RV=1\$|$cached/WatchSemantics/sendInitialEvents=false,_RV=1\$"
    skip="$skip|TestLists/ListFromCacheSnapshot=false/List/write,_match=Exact|TestCorrectness"
    # on a machine that has nothing else to do,
    skip="$skip|TestCompact\$|$cached/WatchBookmarksWithCorrectResourceVersion"
    # and on an event without its previous value, which braid still has at the compacted revision.
    skip="$skip|TestWatch/WatchFromZero|$cached/WatchFromZero"
    regions=/pods/first,/pods/ns/pod-1,/registry/pods/second,/registry/pods/test-ns/f
    same "$storage/etcd3" storage.test "$skip" "$regions"
    same "$storage/cacher" cacher.test "$skip" "$regions"
    same "$storage/cacher/delegator" delegator.test "$skip" "$regions"
    # Its comparison with a model is worth a new cluster.
    (only=TestCorrectness && same "$storage/etcd3" storage.test none "$regions")
    (only=TestCorrectness/FromCache=true/StallResume=true && same "$storage/cacher/delegator" delegator.test none "$regions")
}

# A whole API server: Kubernetes' tests of custom resources, and many of them while servers end and regions change.
run_apiserver() {
    etcd
    go build -o "$work/resources" ./kubernetes/resources
    widgets=/registry/compat.braid.test/widgets
    "$work/drive" --braid "$braid" --regions "$widgets/team-f,$widgets/team-m" --tls --restart --reshape "$work/resources"
    # Only a braid of `make release` shows what braid needs.
    "$work/resources" --count 3000 --braid "$braid" --etcd "$work/etcd"
    module apiextensions-apiserver
    integration=$work/apiextensions-apiserver/test/integration
    (cd "$integration" && go test -c -o "$work/integration.test" .)
    # Each test keeps its objects under a random name of hexadecimal digits.
    same "$integration" integration.test none /4,/8,/c
}

# kubeadm replaces all servers of a stacked control plane.
run_kubeadm() {
    for tool in kubeadm kubectl kube-apiserver ip; do
        if ! command -v "$tool" >/dev/null || [ "$(id -u)" != 0 ]; then
            echo "kubeadm: left out, because it needs root and $tool; conda-forge has Kubernetes' programs in the package kubernetes"
            return
        fi
    done
    unshare --net python3 kubeadm/replace.py "$braid"
}

# Builds helm and kube-apiserver.
chart_tools() {
    mkdir -p "$work/chart"
    # Built so, helm and the API server do not know the version of Kubernetes, by which a chart is judged.
    version=$(cd chart/tools && go list -m -f '{{.Version}}' k8s.io/kubernetes)
    minor=${version#v1.}
    (cd chart/tools && go build -o "$work/chart/" -ldflags "-X k8s.io/component-base/version.gitVersion=$version \
        -X helm.sh/helm/v3/pkg/chartutil.k8sVersionMajor=1 -X helm.sh/helm/v3/pkg/chartutil.k8sVersionMinor=${minor%%.*}" tool)
}

# The Helm chart: what it makes is taken by an API server on braid, and started.
run_chart() {
    chart_tools
    (cd chart && go build -o "$work/chart/" .)
    "$work/drive" --braid "$braid" --tls \
        "$work/chart/chart" --braid "$braid" --tools "$work/chart" --chart "$PWD/../../docs/deploy/helm/braid"
}

# Of three tenants, an API server reaches its quota and recovers. KUBE_APISERVER may name one, which saves building it.
run_quota() {
    if command -v etcdctl >/dev/null; then
        [ -n "${KUBE_APISERVER:-}" ] || chart_tools
        python3 -B tenants/quota.py "$braid" "${KUBE_APISERVER:-$work/chart/kube-apiserver}"
    else
        echo "Quota: left out, because etcdctl is not installed"
    fi
}

# A control plane with encrypted Secrets is imported from an etcd, restored, and exported to another etcd.
run_tenant() {
    if command -v etcd >/dev/null && command -v etcdctl >/dev/null && command -v etcdutl >/dev/null; then
        [ -n "${KUBE_APISERVER:-}" ] || chart_tools
        python3 -B tenants/move.py "$braid" "${KUBE_APISERVER:-$work/chart/kube-apiserver}"
    else
        echo "Tenant: left out, because etcd, etcdctl or etcdutl is not installed"
    fi
}

# From a released version to this one, back, and again, under load and while regions change. Then the same with every kind of state and
# a standby, until the cluster version has risen.
run_upgrade() {
    if [ -n "${RELEASED:-}" ]; then
        go build -o "$work/rounds-go" ./go
        "$work/drive" --braid "$braid" --server "$RELEASED" --replace "$braid" --regions c,lock,m,records/,records/m --reshape "$work/rounds-go"
        python3 -B ../released/rolling.py "$RELEASED" "$braid"
        echo "Upgrade: from $("$RELEASED" --version) to $("$braid" --version), and back"
    else
        echo "Upgrade: left out, because RELEASED does not name a released braid"
    fi
}

for part; do
    "run_$part"
done
