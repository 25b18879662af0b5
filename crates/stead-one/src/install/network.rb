# Installed by stead one install.
#
# Tells OpenNebula's network drivers how to find the host interface of a NIC. Without this class they assume KVM, find no
# interface, and cannot apply VLANs or security groups.
require 'open3'

module VNMMAD
    module VNMNetwork
        # OpenNebula 7.0 added the base class.
        class NicStead < (const_defined?(:Nic, false) ? Nic : Hash)
            HYPERVISORS['incus'] = self
            HYPERVISORS['lxd'] = self

            def get_info(vm)
                @vm = vm
            end

            # The driver names the host interface after TARGET. It exists only while the instance runs.
            def get_tap(_vm)
                self[:tap] = self[:target] if self[:target] && File.exist?("/sys/class/net/#{self[:target]}")
                self
            end

            # For a NIC that is already attached, attach_nic updates the rate limits.
            def set_qos(deploy_id)
                script = File.expand_path("../../vmm/#{@vm['HISTORY_RECORDS/HISTORY/VM_MAD']}/attach_nic", __dir__)
                arguments = [deploy_id, self[:mac], self[:bridge], '-', self[:vn_mad], self[:target], @vm['ID'], '-']
                output, status = Open3.capture2e(script, *arguments.map(&:to_s), :stdin_data => @vm.vm_root.to_s)
                raise "cannot change the rate limits of #{self[:target]}: #{output}" unless status.success?
            end
        end
    end
end
