<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>example.wharf</groupId>
    <artifactId>wharf-parent</artifactId>
    <version>0.7.0</version>
  </parent>

  <artifactId>wharf-protocol</artifactId>
  <description>The messages and gRPC clients that are generated from proto/wharf/v1.</description>

  <dependencies>
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>grpc-protobuf</artifactId>
      <version>${grpc.version}</version>
    </dependency>
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>grpc-stub</artifactId>
      <version>${grpc.version}</version>
    </dependency>
  </dependencies>

  <build>
    <plugins>
      <!-- An application's own stubs are in the Java package wharf.v1. The SDK's get another, so both can be loaded. -->
      <plugin>
        <artifactId>maven-antrun-plugin</artifactId>
        <version>3.2.0</version>
        <executions>
          <execution>
            <phase>initialize</phase>
            <goals>
              <goal>run</goal>
            </goals>
            <configuration>
              <target>
                <copy todir="${project.build.directory}/proto" encoding="UTF-8">
                  <fileset dir="${project.basedir}/../../../proto" includes="wharf/v1/*.proto"/>
                  <filterchain>
                    <tokenfilter>
                      <filetokenizer/>
                      <!-- A file's outer class is named after its service, because a message can have the file's name. -->
                      <replaceregex flags="s" pattern='option java_package = "wharf.v1";(.*?\nservice (\w+)Service)'
                          replace='option java_package = "example.wharf.v1"; option java_multiple_files = true;
                                   option java_outer_classname = "\2Proto";\1'/>
                      <!-- A file without a service keeps the default outer class. -->
                      <replacestring from='option java_package = "wharf.v1";'
                          to='option java_package = "example.wharf.v1"; option java_multiple_files = true;'/>
                    </tokenfilter>
                  </filterchain>
                </copy>
              </target>
            </configuration>
          </execution>
        </executions>
      </plugin>
      <plugin>
        <groupId>io.github.ascopes</groupId>
        <artifactId>protobuf-maven-plugin</artifactId>
        <version>5.1.14</version>
        <executions>
          <execution>
            <goals>
              <goal>generate</goal>
            </goals>
          </execution>
        </executions>
        <configuration>
          <protoc>${protoc.version}</protoc>
          <sourceDirectories>
            <sourceDirectory>${project.build.directory}/proto</sourceDirectory>
          </sourceDirectories>
          <plugins>
            <plugin kind="binary-maven">
              <groupId>io.grpc</groupId>
              <artifactId>protoc-gen-grpc-java</artifactId>
              <version>${grpc.version}</version>
              <options>@generated=omit</options>
            </plugin>
          </plugins>
        </configuration>
      </plugin>
      <!-- Generated code is not linted. -->
      <plugin>
        <artifactId>maven-compiler-plugin</artifactId>
        <configuration combine.self="override">
          <failOnWarning>false</failOnWarning>
        </configuration>
      </plugin>
    </plugins>
  </build>
</project>
