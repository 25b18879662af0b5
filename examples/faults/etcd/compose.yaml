# Build the image with `stead image build container.yaml`. Any other image with etcd and etcdctl works too.
x-member: &member
  image: localhost/etcd:1
  restart: unless-stopped
  volumes: [/data]
  healthcheck: { test: [CMD, etcdctl, endpoint, health], timeout: 2s, interval: 2s, retries: 30 }

x-settings: &settings
  ETCD_DATA_DIR: /data/etcd
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
  ETCD_UNSAFE_NO_FSYNC: ${NO_FSYNC:-false}

services:
  etcd1:
    <<: *member
    environment: *settings
    command: --name etcd1 --advertise-client-urls http://etcd1:2379 --initial-advertise-peer-urls http://etcd1:2380
  etcd2:
    <<: *member
    environment: *settings
    command: --name etcd2 --advertise-client-urls http://etcd2:2379 --initial-advertise-peer-urls http://etcd2:2380
  etcd3:
    <<: *member
    environment: *settings
    command: --name etcd3 --advertise-client-urls http://etcd3:2379 --initial-advertise-peer-urls http://etcd3:2380
