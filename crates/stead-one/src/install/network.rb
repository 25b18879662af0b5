# Installed by stead one install.
#
# Tells OpenNebula's network drivers how to find the host interface of a NIC. Without this class they assume KVM, find no
# interface, and cannot apply VLANs or security groups.
module VNMMAD
    module VNMNetwork
        # OpenNebula 7.0 added the base class.
        class NicStead < (const_defined?(:Nic, false) ? Nic : Hash)
            HYPERVISORS['incus'] = self
            HYPERVISORS['lxd'] = self

            def get_info(_vm); end

            # The driver names the host interface after TARGET. It exists only while the instance runs.
            def get_tap(_vm)
                self[:tap] = self[:target] if self[:target] && File.exist?("/sys/class/net/#{self[:target]}")
                self
            end

            # A changed rate limit takes effect at the next deploy.
            def set_qos(_deploy_id); end
        end
    end
end
