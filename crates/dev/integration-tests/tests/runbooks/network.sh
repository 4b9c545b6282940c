#!/bin/sh
# Creates the network of a test, and runs the test, whose command line is in the arguments.
#
# This script is the first process of new network, mount and PID namespaces. It reaps the test's
# daemons, and the kernel kills them when it exits.
set -eu

ip link set lo up
ip link add switch type bridge
ip address add 192.0.2.254/24 dev switch
ip link set switch up
"$@"
exit
