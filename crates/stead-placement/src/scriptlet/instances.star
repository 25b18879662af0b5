
# Returns the committed amounts on each candidate, the number of the group's instances on each member, and the settings
# of those instances.
def collect_usage(request, group, capacities):
    usage = {}
    for name in capacities:
        usage[name] = {"memory": 0, "cpu": 0, "pools": {}}
    peers = {}
    settings = []
    for instance in get_instances():
        # Skip the instance itself, which is already listed if it is being moved.
        if instance.project == request.project and instance.name == request.name:
            continue
        at = instance.location
        config = instance.expanded_config
        if group != "" and instance.project == request.project and group_name(config) == group:
            peers[at] = peers.get(at, 0) + 1
            settings.append(config)
        if at not in usage:
            continue
        memory, cpu, pool, disk = committed(instance.type, config, instance.expanded_devices, capacities[at][0])
        if STOPPED_COUNT or config.get("volatile.last_state.power", "") == "RUNNING":
            usage[at]["memory"] = usage[at]["memory"] + memory
            usage[at]["cpu"] = usage[at]["cpu"] + cpu
        usage[at]["pools"][pool] = usage[at]["pools"].get(pool, 0) + disk
    return usage, peers, settings
