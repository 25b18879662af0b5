
# This server does not let a scriptlet list instances, so measured usage replaces committed amounts and groups cannot
# be applied.
def collect_usage(request, group, capacities):
    if group != "":
        if group_setting([request.config], "user.stead.group.strength", ["strict", "preferred"], GROUP_STRENGTH) == "strict":
            fail("stead: no member for %s: it is in the strict group %s, and this server does not let scriptlets list instances; choose a member with --target" % (request.name, group))
        log_warn("stead: the group ", group, " of ", request.name, " is ignored: this server does not let scriptlets list instances")
    usage = {}
    for name in capacities:
        state = get_cluster_member_state(name)
        loads = state.sysinfo.load_averages
        pools = {}
        for pool in state.storage_pools:
            pools[pool] = state.storage_pools[pool].space.used // (1 << 20)
        usage[name] = {
            "memory": get_cluster_member_resources(name).memory.used // (1 << 20),
            "cpu": int(loads[0] * 1000) if len(loads) > 0 else 0,
            "pools": pools,
        }
    return usage, {}, []
